"""The launcher that ``pyraft lock`` uses to execute a program so that it dies with the lock's holder."""

from __future__ import annotations

import os
import signal
import sys

_PR_SET_PDEATHSIG, _SIGKILL = 1, 9


def main(parent: str, program: list[str]) -> None:
    """Replace this process with ``program``, unless the process with the pid ``parent`` has already exited."""
    if sys.platform == "linux":  # On other systems, the program survives if `pyraft lock` is killed.
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, _SIGKILL)
        if os.getppid() != int(parent):
            sys.exit(1)
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(program[0], program)  # noqa: S606  (the user chose the program; no shell is involved)
    except OSError as error:
        print(f"pyraft: failed to run {program[0]!r}: {error.strerror}", file=sys.stderr)
        # As in a shell, 127 means "not found" and 126 means "not executable".
        sys.exit(127 if isinstance(error, FileNotFoundError) else 126)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
