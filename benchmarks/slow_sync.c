/* A library for LD_PRELOAD that sleeps for SYNC_DELAY_MS after each fsync, fdatasync and O_DSYNC pwrite. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <unistd.h>

static long delayed(long result) {
    int error = errno;
    usleep(1000 * atof(getenv("SYNC_DELAY_MS")));
    errno = error;
    return result;
}

#define FIND_REAL(name)            \
    static __typeof__(name) *real; \
    if (!real) real = dlsym(RTLD_NEXT, #name)

#define SYNC(name)                \
    int name(int fd) {            \
        FIND_REAL(name);          \
        return delayed(real(fd)); \
    }

#define WRITE(name, offset_type)                                              \
    ssize_t name(int fd, const void *data, size_t size, offset_type offset) { \
        FIND_REAL(name);                                                      \
        int is_sync = fcntl(fd, F_GETFL) & O_DSYNC;                           \
        ssize_t result = real(fd, data, size, offset);                        \
        return is_sync ? delayed(result) : result;                            \
    }

SYNC(fsync)
SYNC(fdatasync)
WRITE(pwrite, off_t)
WRITE(pwrite64, off64_t)
