"""The handle through which the supervisor of ``embed`` controls the member's process (member.py).

The member sends a *report* after each step: its source files once it has loaded its code, its warnings once it serves,
an empty message once it has paused, or an error.
"""

import os
import socket
import subprocess
from contextlib import suppress

from .protocol import STOP_SECONDS, Channel, Message, Request, failure, file_hash, module_command


class MemberProcess:
    """A member's process, which first loads its code, and opens the directory only after ``proceed``.

    Attributes:
        request: The request that the process was started for.
        warnings: The settings that had no effect.
    """

    def __init__(self, directory: str, request: Request, lock: int) -> None:
        """Start the process. It inherits the descriptor ``lock``, so no other supervisor starts before it exits.

        Raises:
            OSError: The process cannot be started.
        """
        self.request = request
        self.warnings: list[str] = []
        self._sources: dict[str, str] = {}
        ours, theirs = socket.socketpair()
        self.channel = Channel(ours)
        with theirs:
            self._process = subprocess.Popen(  # noqa: S603  (runs the caller's interpreter as the same user)
                [*module_command(request["python"], "member", directory), str(theirs.fileno()), str(lock)],
                cwd=request["cwd"] if os.path.isdir(request["cwd"]) else "/",
                env=request["environment"],
                pass_fds=(theirs.fileno(), lock),
            )
        self.pid = self._process.pid
        self._send(request["settings"])

    def proceed(self, check: bool = False) -> None:
        """Let the member open the directory. With ``check``, it first tests its code against the data."""
        self._send({"check": check})

    def pause(self) -> None:
        """Have the member close the directory and report that. It keeps its code for another ``proceed``."""
        self._send({"pause": True})

    def poll(self) -> Message | None:
        """Return the member's next report without blocking, or None if there is none. An exit is an error."""
        has_exited = self._process.poll() is not None
        try:
            report = self.channel.receive()
        except BlockingIOError:
            if not has_exited:
                return None
            report = None  # A process that the state machine forked holds the other end.
        if report is None:
            status = self.stop()
            cause = f"was killed by signal {-status}" if status < 0 else f"exited with status {status}"
            return failure("NodeFailedError", f"its process {cause}")
        self._sources = report.get("sources", self._sources)
        self.warnings = report.get("warnings", self.warnings)
        return report

    def changed_source(self) -> str | None:
        """Return a source file that has changed since the member imported it, or None."""
        return next((path for path, digest in self._sources.items() if file_hash(path) != digest), None)

    def stop(self) -> int:
        """Shut the member down, kill it if that takes too long, and return its exit status."""
        self.channel.socket.close()
        with suppress(subprocess.TimeoutExpired):
            return self._process.wait(STOP_SECONDS)
        self._process.kill()
        return self._process.wait()

    def kill(self) -> None:
        """Kill a member that has not opened the directory."""
        self._process.kill()
        self.stop()

    def _send(self, message: Message) -> None:
        self.channel.socket.settimeout(STOP_SECONDS)
        with suppress(OSError):  # If the process has died, ``poll`` reports that.
            self.channel.send(message)
        self.channel.socket.setblocking(False)
