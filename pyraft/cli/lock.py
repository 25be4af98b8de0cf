"""``lock NAME -- PROGRAM``: run a program while nobody else runs his."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from argparse import Namespace
from functools import partial
from types import FrameType

from ..client import Client, Hold
from ..client.context import ClientRuntime
from ..client.http.transport import HttpWire
from ..errors import (
    ConfigError,
    LockLostError,
    LockTimeoutError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
    UnsupportedProtocolError,
)
from .cluster import tls_contexts, token_of
from .exit_codes import NO, NOT_APPLIED, UNKNOWN, USAGE, End
from .output import tell

_WARN_SHARE, _KILL_SHARE = 0.4, 0.1
"""Of the ttl, that are left when the program is asked to end, and when it is killed."""
_LOOK_SECONDS = 0.02
_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def lock(options: Namespace) -> int:
    """The exit code of the program; 1 if the lock was not free in time, 4 if it was lost meanwhile."""
    runtime = ClientRuntime()
    new_wire = partial(HttpWire, runtime, token_of(options), tls_contexts(options))
    try:
        client = Client.over(
            new_wire, runtime, servers=options.servers, ttl=options.ttl, timeout=options.timeout, follow=True
        )
        with client:
            note = options.note.encode("utf-8", "surrogateescape")
            waiting = client.lock(options.name, slots=options.slots, note=note, timeout=options.wait)
            with waiting as hold:
                code = _run(options.program, hold, options.ttl)
                if hold.is_lost:
                    raise End(UNKNOWN, f"the lock {options.name!r} was lost, and the program was stopped")
                return code
    except LockTimeoutError as error:
        raise End(NO, str(error)) from error
    except (ConfigError, UnsupportedProtocolError) as error:
        raise End(USAGE, str(error)) from error
    except NotAppliedError as error:
        raise End(NOT_APPLIED, str(error)) from error
    except (OutcomeUnknownError, LockLostError) as error:
        raise End(UNKNOWN, str(error)) from error
    except RaftError as error:
        raise End(NO, str(error)) from error


def _run(program: list[str], hold: Hold, ttl: float) -> int:
    """Run ``program`` for as long as the lock is certainly ours."""
    command = [sys.executable, "-I", "-S", os.path.join(os.path.dirname(__file__), "lock_exec.py")]
    command += [str(os.getpid()), *program]
    environment = {**os.environ, "PYRAFT_TOKEN_OF_LOCK": str(hold.token)}
    with _Forwarding() as forwarding:
        process = subprocess.Popen(command, env=environment, process_group=0)  # noqa: S603  (it is what the user typed)
        forwarding.begin(process)
        return _look_after(process, hold, ttl)


def _look_after(process: subprocess.Popen[bytes], hold: Hold, ttl: float) -> int:
    hold.when_lost(partial(_signal, process, signal.SIGKILL))
    is_warned = False
    try:
        with _Foreground(process):
            while True:
                try:
                    code = process.wait(_LOOK_SECONDS)
                    return 128 - code if code < 0 else code
                except subprocess.TimeoutExpired:
                    pass
                if _is_suspended(process):
                    _signal(process, signal.SIGCONT)
                    tell("pyraft: the program goes on, as others wait for the lock", sys.stderr)
                if hold.remaining < ttl * _KILL_SHARE:
                    _signal(process, signal.SIGKILL)
                elif hold.remaining < ttl * _WARN_SHARE and not is_warned:
                    is_warned = True
                    _signal(process, signal.SIGTERM)
                    tell("pyraft: no server confirms the lock: the program is stopped", sys.stderr)
    finally:
        if process.poll() is None:
            _signal(process, signal.SIGKILL)
            process.wait()


class _Forwarding:
    """Hands signals on to the program, also those that come while it is being started.

    A Ctrl-C of our own would give the lock back, and leave the program running.
    """

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._early: list[int] = []

    def __enter__(self) -> _Forwarding:
        self._before = {number: signal.signal(number, self._take) for number in _FORWARDED}
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def begin(self, process: subprocess.Popen[bytes]) -> None:
        """It has started."""
        self._process = process
        for number in self._early:
            _signal(process, number)

    def _take(self, number: int, frame: FrameType | None) -> None:
        if self._process is None:
            self._early.append(number)
        else:
            _signal(self._process, number)


class _Foreground:
    """Lets the program read the terminal, if there is one, and get its Ctrl-C."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._has_terminal = os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()

    def __enter__(self) -> None:
        self._set(self._process.pid)
        if self._has_terminal:  # it may have been stopped for reading too early
            _signal(self._process, signal.SIGCONT)

    def __exit__(self, *error: object) -> None:
        self._set(os.getpgrp())

    def _set(self, group: int) -> None:
        if self._has_terminal:
            before = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
            try:
                os.tcsetpgrp(0, group)
            except OSError:
                pass  # the program has ended, or the terminal has
            signal.signal(signal.SIGTTOU, before)


def _is_suspended(process: subprocess.Popen[bytes]) -> bool:
    """Whether somebody has typed Ctrl-Z.  No shell hears of that, so nobody could let it go on."""
    if not hasattr(os, "waitid"):  # macOS, up to Python 3.12
        return False
    try:
        stopped = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG)
    except ChildProcessError:  # it has ended
        return False
    return stopped is not None and stopped.si_status == signal.SIGTSTP


def _signal(process: subprocess.Popen[bytes], number: int) -> None:
    """To the program and what it has started."""
    try:
        os.killpg(process.pid, number)
    except (ProcessLookupError, PermissionError):
        pass  # it has ended
