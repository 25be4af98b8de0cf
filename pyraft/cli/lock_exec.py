"""Run by ``pyraft lock`` as a program: becomes the one that it is given, which then dies with whoever has the lock."""

from __future__ import annotations

import os
import signal
import sys

_PR_SET_PDEATHSIG, _SIGKILL = 1, 9


def main(parent: str, program: list[str]) -> None:
    """Become ``program``, unless the process ``parent``, which started us, has ended."""
    if sys.platform == "linux":  # elsewhere a program outlives a `pyraft lock` that is killed
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, _SIGKILL)
        if os.getppid() != int(parent):
            sys.exit(1)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and its successor would
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(program[0], program)  # noqa: S606  (it is what the user typed, and no shell looks at it)
    except OSError as error:
        print(f"pyraft: cannot run {program[0]!r}: {error.strerror}", file=sys.stderr)
        sys.exit(127 if isinstance(error, FileNotFoundError) else 126)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
