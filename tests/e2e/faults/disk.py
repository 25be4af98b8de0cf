"""Slow or hung syncs for child processes, through seccomp_unotify(2).

A preloaded library would miss etcd, which does not call libc. strace cannot single out writes with O_DSYNC.
"""

import ctypes
import fcntl
import os
import platform
import struct
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import Event, Thread, Timer

from tests.e2e.faults.network import UnavailableError

# The numbers of seccomp, pwrite64, fsync and fdatasync.
_SYSCALLS = {"x86_64": (317, 18, 74, 75), "aarch64": (277, 68, 82, 83)}
# From linux/filter.h and linux/seccomp.h.
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_RET_ALLOW, _RET_USER_NOTIF = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER, _FLAG_NEW_LISTENER, _FLAG_CONTINUE = 1, 8, 1
_NOTIF_RECV, _NOTIF_SEND = 0xC0502100, 0xC0182101
_NOTIFICATION = struct.Struct("QI4xi12xQ40x")  # Its ID, the thread, the system call and its first argument.


class Disk:
    """The disk of the processes that ``start`` starts.

    Attributes:
        delay: The seconds to add to each fsync, fdatasync, and pwrite with O_DSYNC.
    """

    def __init__(self, start: Callable[[], None]) -> None:
        kernel = tuple(int(part) for part in platform.release().replace("-", ".").split(".")[:2])
        if platform.machine() not in _SYSCALLS or kernel < (5, 5):
            raise UnavailableError(f"slow syncs need Linux 5.5 on {' or '.join(_SYSCALLS)}")
        self.delay = 0.0
        self._hung_pid, self._released = 0, Event()
        seccomp, self._pwrite, *syncs = _SYSCALLS[platform.machine()]
        # A filter applies to the thread that installs it and to that thread's children.
        with ThreadPoolExecutor(1) as parent:
            self._listener = parent.submit(_intercept, seccomp, [self._pwrite, *syncs]).result()
            Thread(target=self._serve, daemon=True).start()
            parent.submit(start).result()

    @contextmanager
    def hanging(self, pid: int) -> Iterator[None]:
        """Block every sync of the process ``pid`` until the block ends."""
        self._released.clear()
        self._hung_pid = pid
        try:
            yield
        finally:
            self._released.set()

    def _serve(self) -> None:
        while True:
            with suppress(FileNotFoundError, InterruptedError):  # A signal interrupted the call.
                notification = fcntl.ioctl(self._listener, _NOTIF_RECV, bytes(_NOTIFICATION.size))
                id, thread, call, fd = _NOTIFICATION.unpack(notification)
                if call != self._pwrite or _open_flags(thread, fd) & os.O_DSYNC:
                    Timer(self.delay, self._resume_sync, [id, thread]).start()
                else:
                    self._resume(id)

    def _resume_sync(self, id: int, thread: int) -> None:
        if Path(f"/proc/{self._hung_pid}/task/{thread}").exists():
            self._released.wait()
        self._resume(id)

    def _resume(self, id: int) -> None:
        with suppress(FileNotFoundError):
            fcntl.ioctl(self._listener, _NOTIF_SEND, struct.pack("QqiI", id, 0, 0, _FLAG_CONTINUE))


def _intercept(seccomp: int, calls: list[int]) -> int:
    """Make ``calls`` wait for a response on the file descriptor that this function returns."""
    steps = [(_LOAD, 0, 0, 0)]
    for call in calls:
        steps += [(_JUMP_IF_EQUAL, 0, 1, call), (_RETURN, 0, 0, _RET_USER_NOTIF)]
    steps.append((_RETURN, 0, 0, _RET_ALLOW))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    program = struct.pack("HP", len(steps), ctypes.addressof(code))
    listener = ctypes.CDLL(None, use_errno=True).syscall(
        seccomp, _SET_MODE_FILTER, _FLAG_NEW_LISTENER, program
    )
    if listener < 0:
        raise UnavailableError(f"cannot install a seccomp filter: {os.strerror(ctypes.get_errno())}")
    return listener


def _open_flags(thread: int, fd: int) -> int:
    words = Path(f"/proc/{thread}/fdinfo/{fd}").read_text().split()
    return int(words[words.index("flags:") + 1], 8)
