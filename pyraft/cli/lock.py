"""The ``lock`` command, which runs a program while holding a distributed lock."""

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
from ..client.http.transport import SocketTransport
from ..errors import (
    ConfigError,
    LockLostError,
    LockTimeoutError,
    NotAppliedError,
    OutcomeUnknownError,
    RaftError,
    UnsupportedProtocolError,
)
from .cluster import read_token, tls_contexts
from .exit_codes import NEGATIVE, NOT_APPLIED, UNKNOWN, USAGE, ExitError
from .output import print_safely

_TERMINATE_FRACTION, _KILL_FRACTION = 0.4, 0.1
"""The fractions of the ttl that remain when the program receives SIGTERM and SIGKILL, respectively."""
_POLL_INTERVAL = 0.02
_FORWARDED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def lock(options: Namespace) -> int:
    """Run the program while holding the lock, and return its exit code.

    Exit with 1 if the wait times out, or with 4 if the lock is lost.
    """
    runtime = ClientRuntime()
    new_transport = partial(SocketTransport, runtime, read_token(options), tls_contexts(options))
    try:
        client = Client.over(
            new_transport,
            runtime,
            servers=options.servers,
            ttl=options.ttl,
            timeout=options.timeout,
            follow=True,
        )
        with client:
            note = options.note.encode("utf-8", "surrogateescape")
            cluster_lock = client.lock(options.name, slots=options.slots, note=note, timeout=options.wait)
            with cluster_lock as hold:
                code = _run(options.program, hold, options.ttl)
                if hold.is_lost:
                    raise ExitError(UNKNOWN, f"lost lock {options.name!r}; the program was stopped")
                return code
    except LockTimeoutError as error:
        raise ExitError(NEGATIVE, str(error)) from error
    except (ConfigError, UnsupportedProtocolError) as error:
        raise ExitError(USAGE, str(error)) from error
    except NotAppliedError as error:
        raise ExitError(NOT_APPLIED, str(error)) from error
    except (OutcomeUnknownError, LockLostError) as error:
        raise ExitError(UNKNOWN, str(error)) from error
    except RaftError as error:
        raise ExitError(NEGATIVE, str(error)) from error


def _run(program: list[str], hold: Hold, ttl: float) -> int:
    """Run ``program``, and stop it before the lock can expire."""
    command = [sys.executable, "-I", "-S", os.path.join(os.path.dirname(__file__), "lock_exec.py")]
    command += [str(os.getpid()), *program]
    # Both variables hold the fencing token. Existing scripts read the older name, PYRAFT_TOKEN_OF_LOCK.
    token = str(hold.token)
    environment = {**os.environ, "PYRAFT_FENCING_TOKEN": token, "PYRAFT_TOKEN_OF_LOCK": token}
    with _SignalForwarder() as forwarder:
        process = subprocess.Popen(command, env=environment, process_group=0)  # noqa: S603  (the user chose the program)
        forwarder.attach(process)
        return _supervise(process, hold, ttl)


def _supervise(process: subprocess.Popen[bytes], hold: Hold, ttl: float) -> int:
    hold.when_lost(partial(_signal, process, signal.SIGKILL))
    is_terminating = False
    try:
        with _Foreground(process):
            while True:
                try:
                    code = process.wait(_POLL_INTERVAL)
                    return 128 - code if code < 0 else code  # A shell reports signal N as 128 + N.
                except subprocess.TimeoutExpired:
                    pass
                if _is_suspended(process):
                    _signal(process, signal.SIGCONT)
                    print_safely(
                        "pyraft: resuming the suspended program, because it holds a lock that others may "
                        "be waiting for",
                        sys.stderr,
                    )
                if hold.remaining < ttl * _KILL_FRACTION:
                    _signal(process, signal.SIGKILL)
                elif hold.remaining < ttl * _TERMINATE_FRACTION and not is_terminating:
                    is_terminating = True
                    _signal(process, signal.SIGTERM)
                    print_safely("pyraft: failed to renew the lock; stopping the program", sys.stderr)
    finally:
        if process.poll() is None:
            _signal(process, signal.SIGKILL)
            process.wait()


class _SignalForwarder:
    """A context manager that forwards signals to the program, including those that arrive while it starts.

    Otherwise, Ctrl-C would make this process release the lock and leave the program running.
    """

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._pending: list[int] = []

    def __enter__(self) -> _SignalForwarder:
        self._previous_handlers = {number: signal.signal(number, self._on_signal) for number in _FORWARDED}
        return self

    def __exit__(self, *error: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def attach(self, process: subprocess.Popen[bytes]) -> None:
        """Start forwarding to ``process``, and deliver the signals received so far."""
        self._process = process
        for number in self._pending:
            _signal(process, number)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._process is None:
            self._pending.append(number)
        else:
            _signal(self._process, number)


class _Foreground:
    """A context manager that puts the program in the terminal's foreground, so that it gets input and Ctrl-C."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._has_terminal = os.isatty(0) and os.tcgetpgrp(0) == os.getpgrp()

    def __enter__(self) -> None:
        self._set_foreground(self._process.pid)
        # The program may have been stopped for reading the terminal from the background.
        if self._has_terminal:
            _signal(self._process, signal.SIGCONT)

    def __exit__(self, *error: object) -> None:
        self._set_foreground(os.getpgrp())

    def _set_foreground(self, group: int) -> None:
        if self._has_terminal:
            previous_handler = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
            try:
                os.tcsetpgrp(0, group)
            except OSError:
                pass  # The program has exited, or the terminal is gone.
            signal.signal(signal.SIGTTOU, previous_handler)


def _is_suspended(process: subprocess.Popen[bytes]) -> bool:
    """Return whether the program was suspended with Ctrl-Z.

    The program is not the shell's child, so the shell would neither notice the suspension nor resume it.
    """
    if not hasattr(os, "waitid"):  # macOS lacks it before Python 3.13.
        return False
    try:
        stopped = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOHANG)
    except ChildProcessError:  # The program has exited.
        return False
    return stopped is not None and stopped.si_status == signal.SIGTSTP


def _signal(process: subprocess.Popen[bytes], number: int) -> None:
    """Send a signal to the program's entire process group."""
    try:
        os.killpg(process.pid, number)
    except (ProcessLookupError, PermissionError):
        pass  # The program has exited.
