/* A library for LD_PRELOAD that appends every change below one directory to a trace, and injects a fault into
 * one sync. It does nothing until recorder_start is called. recorder.py describes the records.
 *
 * Recorded files are never really synced: disk.py decides what a sync has made durable.
 */
#define _GNU_SOURCE
#undef _FORTIFY_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <fnmatch.h>
#include <limits.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

/* These mirror the definitions in recorder.py. */
enum { NOTE, WRITE, TRUNCATE, SYNC, FAILED_SYNC, CREATE, MKDIR, REMOVE, RENAME };
enum { EXIT_AFTER_FAULT = 77 };
struct fault {
    int countdown, error, kills;
    char pattern[256];
};

/* Held from a call until its record, so that the trace has the real order. */
static pthread_mutex_t mutex = PTHREAD_MUTEX_INITIALIZER;
static char *root;
static int trace, has_injected;
static struct fault *fault;

void recorder_start(const char *directory, int trace_fd, struct fault *planned) {
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    trace = trace_fd;
    fault = planned;
    root = strdup(directory);
}

/* Unlike SIGKILL, this cannot come between a call and its record. */
void recorder_exit(int code) {
    pthread_mutex_lock(&mutex);
    _exit(has_injected ? EXIT_AFTER_FAULT : code);
}

static void emit(int kind, const char *path, int64_t offset, int64_t length, const void *data, size_t size) {
    path += strlen(root);
    int64_t header[] = {kind, offset, length, strlen(path), size};
    struct iovec parts[] = {{header, sizeof header}, {(void *)path, strlen(path)}, {(void *)data, size}};
    if (syscall(SYS_writev, trace, parts, 3) != (long)(sizeof header + strlen(path) + size)) abort();
}

/* Store the path of fd, and return whether it is recorded. */
static int resolve(int fd, char *path) {
    struct stat status;
    char link[40];
    if (!root || fstat(fd, &status) || !status.st_nlink) return 0;
    if (!S_ISREG(status.st_mode) && !S_ISDIR(status.st_mode)) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = readlink(link, path, PATH_MAX - 1);
    path[size < 0 ? 0 : size] = 0;
    size_t prefix = strlen(root);
    return !strncmp(path, root, prefix) && (path[prefix] == '/' || !path[prefix]);
}

static int resolve_name(int at, const char *name, char *path) {
    /* Closing any other kind of descriptor would drop SQLite's locks on the file. */
    int fd = syscall(SYS_openat, at, name, O_PATH | O_NOFOLLOW | O_CLOEXEC);
    if (fd < 0) return 0;
    int is_recorded = resolve(fd, path);
    close(fd);
    return is_recorded;
}

static long unlock(long result) {
    pthread_mutex_unlock(&mutex);
    return result;
}

/* Take the mutex only if fd is recorded, because a write to a pipe or socket can block. */
static int lock_recorded(int fd, char *path) {
    if (!resolve(fd, path)) return 0;
    pthread_mutex_lock(&mutex);
    return resolve(fd, path) || unlock(0); /* Another thread may have renamed the file. */
}

static int sync_range(int fd, off_t offset, size_t length) {
    char path[PATH_MAX];
    usleep(500); /* Lets a response that does not wait for the sync overtake it. */
    if (!lock_recorded(fd, path)) return syscall(SYS_fsync, fd);
    if (!fault->countdown || fnmatch(fault->pattern, path + strlen(root), FNM_PATHNAME) || --fault->countdown) {
        emit(SYNC, path, offset, length, NULL, 0);
        return unlock(0);
    }
    has_injected = 1;
    if (fault->error) emit(FAILED_SYNC, path, offset, length, NULL, 0);
    if (fault->kills) _exit(EXIT_AFTER_FAULT);
    errno = fault->error;
    return unlock(-1);
}

int fsync(int fd) { return sync_range(fd, 0, 0); }

/* An offset of -1 stands for the file position. */
static ssize_t write_parts(int fd, const struct iovec *parts, int count, off_t offset) {
    char path[PATH_MAX];
    int is_recorded = lock_recorded(fd, path);
    ssize_t total = syscall(offset < 0 ? SYS_writev : SYS_pwritev, fd, parts, count, offset, 0L);
    if (!is_recorded) return total;
    if (total <= 0) return unlock(total);
    if (offset < 0) offset = lseek(fd, 0, SEEK_CUR) - total;
    for (size_t left = total; left; parts++) {
        size_t size = parts->iov_len < left ? parts->iov_len : left;
        emit(WRITE, path, offset + total - left, 0, parts->iov_base, size);
        left -= size;
    }
    unlock(0);
    return (fcntl(fd, F_GETFL) & O_DSYNC) && sync_range(fd, offset, total) ? -1 : total;
}

ssize_t writev(int fd, const struct iovec *parts, int count) { return write_parts(fd, parts, count, -1); }

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t offset) {
    return write_parts(fd, parts, count, offset);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t offset) {
    return write_parts(fd, &(struct iovec){(void *)data, size}, 1, offset);
}

ssize_t write(int fd, const void *data, size_t size) { return pwrite(fd, data, size, -1); }

int ftruncate(int fd, off_t size) {
    char path[PATH_MAX];
    int is_recorded = lock_recorded(fd, path);
    int result = syscall(SYS_ftruncate, fd, size);
    if (!is_recorded) return result;
    if (!result) emit(TRUNCATE, path, size, 0, NULL, 0);
    return unlock(result);
}

int truncate(const char *name, off_t size) {
    char path[PATH_MAX];
    pthread_mutex_lock(&mutex);
    int result = syscall(SYS_truncate, name, size);
    if (!result && resolve_name(AT_FDCWD, name, path)) emit(TRUNCATE, path, size, 0, NULL, 0);
    return unlock(result);
}

int open(const char *name, int flags, ...) {
    char path[PATH_MAX];
    va_list arguments;
    va_start(arguments, flags);
    int mode = (flags & O_CREAT) || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(arguments, int) : 0;
    va_end(arguments);
    if (!(flags & (O_CREAT | O_TRUNC))) return syscall(SYS_openat, AT_FDCWD, name, flags, mode);
    pthread_mutex_lock(&mutex);
    int is_new = access(name, F_OK);
    int fd = syscall(SYS_openat, AT_FDCWD, name, flags, mode);
    if (fd >= 0 && (is_new || (flags & O_TRUNC)) && resolve(fd, path))
        emit(is_new ? CREATE : TRUNCATE, path, 0, 0, NULL, 0);
    return unlock(fd);
}

int mkdir(const char *name, mode_t mode) {
    char path[PATH_MAX];
    pthread_mutex_lock(&mutex);
    int result = syscall(SYS_mkdirat, AT_FDCWD, name, mode);
    if (!result && resolve_name(AT_FDCWD, name, path)) emit(MKDIR, path, 0, 0, NULL, 0);
    return unlock(result);
}

int unlinkat(int at, const char *name, int flags) {
    char path[PATH_MAX];
    pthread_mutex_lock(&mutex);
    int is_recorded = resolve_name(at, name, path);
    int result = syscall(SYS_unlinkat, at, name, flags);
    if (!result && is_recorded) emit(REMOVE, path, 0, 0, NULL, 0);
    return unlock(result);
}

int unlink(const char *name) { return unlinkat(AT_FDCWD, name, 0); }

int rmdir(const char *name) { return unlinkat(AT_FDCWD, name, AT_REMOVEDIR); }

int rename(const char *old_name, const char *new_name) {
    char source[PATH_MAX], path[PATH_MAX];
    pthread_mutex_lock(&mutex);
    int is_recorded = resolve_name(AT_FDCWD, old_name, source);
    int result = renameat(AT_FDCWD, old_name, AT_FDCWD, new_name);
    if (!result && is_recorded && resolve_name(AT_FDCWD, new_name, path))
        emit(RENAME, path, 0, 0, source + strlen(root), strlen(source) - strlen(root));
    return unlock(result);
}

int fdatasync(int) __attribute__((alias("fsync")));
#ifdef __GLIBC__
int open64(const char *, int, ...) __attribute__((alias("open")));
int truncate64(const char *, off64_t) __attribute__((alias("truncate")));
int ftruncate64(int, off64_t) __attribute__((alias("ftruncate")));
ssize_t pwrite64(int, const void *, size_t, off64_t) __attribute__((alias("pwrite")));
ssize_t pwritev64(int, const struct iovec *, int, off64_t) __attribute__((alias("pwritev")));
#endif
