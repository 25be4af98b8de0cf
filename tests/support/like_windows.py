"""Importing this module makes the process resemble Python on Windows. Import it only in a subprocess."""

import importlib
import os
import re
import sys
import sysconfig
from pathlib import Path

# These modules choose their implementation when they are imported, and Linux lacks the one for Windows.
for name in [
    "asyncio",
    "concurrent.futures.thread",
    "ctypes",
    "ssl",
    "tempfile",
    "urllib.request",
    "uuid",
    "zoneinfo",
]:
    importlib.import_module(name)
sysconfig.get_config_vars()

UNIX_MODULES = "fcntl grp pty pwd readline resource syslog termios tty"
UNIX_NAMES = {
    "os": r"fork.*|register_at_fork|p(read|write)v?|(read|write)v|[gs]et(e|re|res)?[ug]id|[gs]et(pgid|pgrp|sid)|"
    r"f?statvfs|[fl]?chown|fchmod|fdatasync|sync|killpg|posix_.*|POSIX_.*|sched_.*|sysconf|uname|pipe2|mkfifo|"
    r"sendfile|lockf|eventfd|memfd_create|nice|getloadavg|wait[34]?|waitid|tc[gs]etpgrp|[gs]et_blocking|W[A-Z]+|"
    r"O_(CLOEXEC|DIRECT|DIRECTORY|D?SYNC|NOCTTY|NOFOLLOW|NONBLOCK|PATH|TMPFILE)",
    "time": r"clock_.*|CLOCK_.*|tzset",
    "socket": r"AF_UNIX|MSG_(DONTWAIT|NOSIGNAL|MORE)|SO_(REUSEPORT|PEERCRED)|TCP_(INFO|USER_TIMEOUT|CORK|QUICKACK)",
    "select": r"e?poll|E?POLL.*|PIPE_BUF",
    "signal": r"SIG(?!INT|TERM|ABRT|FPE|ILL|SEGV|_DFL|_IGN).*|alarm|pause|[gs]etitimer|pthread_.*|sig(?!nal).*",
    "mmap": r"MAP_.*|PROT_.*|MADV_.*",
}

sys.modules.update(dict.fromkeys(UNIX_MODULES.split()))
for name, pattern in UNIX_NAMES.items():
    module = importlib.import_module(name)
    for attribute in [*vars(module)]:
        if re.fullmatch(pattern, attribute):
            delattr(module, attribute)
sys.modules["selectors"].DefaultSelector = sys.modules["selectors"].SelectSelector
sys.modules["shutil"]._USE_CP_SENDFILE = False
sys.modules["tempfile"]._O_TMPFILE_WORKS = False
sys.platform = "win32"


def enforce_file_rules(event, arguments):
    """Windows cannot open a directory, or rename an open file."""
    if event == "open" and sys._getframe(1).f_globals["__name__"].startswith("pyraft"):
        if os.path.isdir(arguments[0]):
            raise PermissionError(13, "Permission denied", arguments[0])
    elif event == "os.rename":
        open_files = map(os.path.realpath, Path("/proc/self/fd").glob("*"))
        if os.path.realpath(arguments[0]) in open_files:
            raise PermissionError(13, "The file is being used by another process", arguments[0])


sys.addaudithook(enforce_file_rules)
