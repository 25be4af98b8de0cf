"""Clients that write to a mixed cluster continuously, through leader changes and failures."""

import itertools
import threading

from tests.e2e.interop.clusters import Cluster, Member
from tests.support.pacing import Pace
from tests.support.process_driver import OperationError, ServerExitedError

_RETRY_SECONDS = 0.02
"""The delay before a client retries a rejected command."""
_RESPONSE_SECONDS = 5.0
_STATUS_SECONDS = 0.3
"""How long a client waits for a status response before it tries another server."""


class Writers:
    """Threads that each write a sequence of numbered commands.

    On exit, the acknowledged commands are added to ``cluster.acknowledged``. A command with an unknown
    outcome is never retried, so each command must be applied at most once.
    """

    def __init__(self, cluster: Cluster, count: int = 2) -> None:
        self._cluster = cluster
        self._stopped = threading.Event()
        self._pace = Pace()
        self._lock = threading.Lock()
        self._done = threading.Condition(self._lock)
        self._acknowledged: list[str] = []
        self._errors: list[BaseException] = []
        self._threads = [threading.Thread(target=self._write, args=(i,), daemon=True) for i in range(count)]

    def __enter__(self) -> Writers:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(60)
            assert not thread.is_alive(), "a client is stuck"
        self._cluster.acknowledged += self._acknowledged
        assert not self._errors, self._errors

    def wait_for_more(self, count: int = 20) -> None:
        """Wait until ``count`` more commands have been acknowledged."""
        with self._pace.full_speed(), self._done:
            goal = len(self._acknowledged) + count
            assert self._done.wait_for(lambda: self._errors or len(self._acknowledged) >= goal, 60), (
                "no progress"
            )

    def _write(self, client: int) -> None:
        leader: Member | None = None
        try:
            for number in itertools.count():
                command = f"w-client{client}-{number}"
                while not self._stopped.is_set():
                    leader = leader or self._leader()
                    outcome = self._outcome(leader, command)
                    if outcome == "acknowledged":
                        break
                    leader = None
                    if outcome == "unknown":
                        break
                    self._stopped.wait(_RETRY_SECONDS)
                if self._stopped.is_set():
                    return
                self._pace.pause()
        except BaseException as error:
            with self._done:
                self._errors.append(error)
                self._done.notify_all()

    def _outcome(self, leader: Member, command: str) -> str:
        try:
            leader.send("apply", prefix=command, size=len(command)).result(_RESPONSE_SECONDS)
        except OperationError as error:
            assert error.outcome in ("refused", "unknown"), error
            return error.outcome
        except ServerExitedError, TimeoutError:
            return "unknown"
        with self._done:
            self._acknowledged.append(command)
            self._done.notify_all()
        return "acknowledged"

    def _leader(self) -> Member:
        """Return a member that claims to be the leader, or an arbitrary member if there is none."""
        members = self._cluster.running()
        for member in members:
            try:
                if member.send("status").result(_STATUS_SECONDS)["state"] == "Leader":
                    return member
            except ServerExitedError, OperationError, TimeoutError:
                continue
        return (members or list(self._cluster.members.values()))[0]
