"""Clusters of Go and Python server processes, driven through a common control protocol.

All waits poll a condition, with a generous timeout that a passing test rarely approaches.
"""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from typing import Any

from tests.support import clusters
from tests.support.process_driver import OperationError, Process, ServerExitedError

from .links import Links

TIMEOUT = 60.0
"""Seconds to wait for a condition before failing the test."""

_BUILD_SECONDS = 400
# Inlining, debugger data, cgo and the compiler's garbage collection take much of a first build's CPU time.
_BUILD_FLAGS = ["-buildvcs=false", "-mod=readonly", "-gcflags=all=-l -dwarf=false", "-ldflags=-w"]
_BUILD_VARIABLES = {"CGO_ENABLED": "0", "GOGC": "off", "GOMEMLIMIT": "1GiB"}

GO_MODULES = Path(__file__).parent / "go"

SETTINGS = {
    "timeout": 1.0,
    "commit_timeout": 0.02,
    "snapshot_interval": 3600.0,
    "snapshot_threshold": 1_000_000,
    "trailing_logs": 5,
    "max_append_entries": 1024,
    "pre_vote": True,
    "pipeline": True,
    "store": "boltdb",
    "protocol": 3,
}
"""The default server settings. With these, servers take snapshots only on request."""


def build_go(module: str, package: str, target: Path, *command: str) -> str | None:
    """Build ``package`` of the Go module ``module`` into ``target``.

    Args:
        command: The ``go`` subcommand and its flags. Defaults to "build".

    Returns:
        None on success, or else the reason for the failure. ``.ci/run`` greps for these reasons.
    """
    go = shutil.which("go") or shutil.which("go", path="/usr/local/go/bin")
    if go is None:
        return "Go is not installed, so the hashicorp/raft programs cannot be built"
    try:
        built = subprocess.run(
            [go, *(command or ("build",)), *_BUILD_FLAGS, "-o", target, package],
            cwd=GO_MODULES / module,
            env=os.environ | _BUILD_VARIABLES,
            capture_output=True,
            text=True,
            timeout=_BUILD_SECONDS,
        )
    except subprocess.TimeoutExpired:
        return f"failed to build the Go program: timed out after {_BUILD_SECONDS} s"
    return f"failed to build the Go program: {built.stderr[-500:]}" if built.returncode else None


# Each poll sends requests to the servers, so poll less often than by default.
eventually = partial(clusters.eventually, timeout=TIMEOUT, pause=0.02)


class Member:
    """A cluster member, whether or not its process is running."""

    def __init__(self, id: str, language: str, settings: dict[str, Any]) -> None:
        self.id = id
        self.language = language
        self.settings = settings
        self.process: Process | None = None

    @property
    def address(self) -> str:
        return str(self.settings["advertise"])

    def send(self, do: str, **arguments: Any) -> Future[Any]:
        """Send a request like ``Process.send``. The future fails with ServerExitedError if the member is down."""
        process = self.process
        if process is None:
            gone = Future[Any]()
            gone.set_exception(ServerExitedError(f"{self.id} is not running"))
            return gone
        return process.send(do, **arguments)

    def request(self, do: str, **arguments: Any) -> Any:
        return self.send(do, **arguments).result(TIMEOUT)

    def status(self) -> dict[str, Any]:
        return dict(self.request("status"))


def done(leader: Member, do: str, **arguments: Any) -> bool:
    """Run an operation on ``leader``. Return False if it lost leadership, which can happen under load."""
    try:
        leader.request(do, **arguments)
    except OperationError as error:
        assert error.outcome != "other", error
        return False
    return True


class Cluster:
    """Servers n1, n2, … in the given languages ("go" or "py"), and a record of acknowledged commands."""

    def __init__(
        self,
        folder: Path,
        languages: Iterable[str],
        transport: str,
        go_server: Path,
        *,
        ids: str = "n",
        **settings: Any,
    ) -> None:
        """Create the members without starting them.

        Args:
            ids: The prefix of the server IDs.
            settings: Overrides for SETTINGS.
        """
        self._ids = ids
        self._folder = folder
        folder.mkdir(exist_ok=True)
        self._go_server = go_server
        self._settings = {**SETTINGS, "transport": transport, **settings}
        self.links = Links()
        self.members: dict[str, Member] = {}
        self.acknowledged: list[str] = []
        self._names = itertools.count(1)
        for language in languages:
            self.create_member(language)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        for member in self.members.values():
            if member.process is not None:
                member.process.kill()
                if error is not None:
                    print(f"---- {member.id} ({member.language}):\n{member.process.log_tail()}")
        self.links.__exit__()

    # Servers.

    def create_member(self, language: str) -> Member:
        """Create another server, without starting it or adding it to the Raft configuration."""
        id = f"{self._ids}{len(self.members) + 1}"
        bind, advertise = self.links.add(id)
        settings = {**self._settings, "id": id, "bind": bind, "advertise": advertise}
        self.members[id] = Member(id, language, settings)
        return self.members[id]

    def of(self, language: str) -> Member:
        """Return the first server that is implemented in ``language``."""
        return next(member for member in self.members.values() if member.language == language)

    def start(self, *ids: str) -> None:
        """Start the given servers, or all by default, and wait until they accept requests."""
        chosen = [self.members[id] for id in ids or self.members]
        for member in chosen:
            member.settings["path"] = str(self._folder / f"{member.id}-{member.language}")
            settings = json.dumps(member.settings)
            command = [str(self._go_server), settings]
            if member.language == "py":
                command = [sys.executable, "-m", "tests.e2e.interop.server", settings]
            member.process = Process(member.id, command, self._folder / f"{member.id}.log")
            self.links.runs_as(member.id, member.process.pid)
        for member in chosen:
            assert member.process is not None
            member.process.wait_ready()

    def kill(self, *ids: str) -> None:
        for id in ids:
            process, self.members[id].process = self.members[id].process, None
            assert process is not None
            process.kill()

    def restart(self, *ids: str) -> None:
        """Kill all the given servers, and then start them again."""
        self.kill(*ids)
        self.start(*ids)

    def stop(self, id: str) -> None:
        """Shut a server down gracefully."""
        member = self.members[id]
        assert member.process is not None
        try:
            member.send("shutdown").result(TIMEOUT if member.language == "py" else 10)
        except TimeoutError:
            # Go's Shutdown() waits for the replication goroutines, which can block forever.
            assert member.language == "go", f"{id} did not shut down"
            member.process.signal(signal.SIGQUIT)  # Dump the goroutine stacks to the log.
        self.kill(id)

    def pause(self, id: str) -> None:
        process = self.members[id].process
        assert process is not None
        process.signal(signal.SIGSTOP)

    def resume(self, id: str) -> None:
        process = self.members[id].process
        assert process is not None
        process.signal(signal.SIGCONT)

    def running(self) -> list[Member]:
        return [member for member in self.members.values() if member.process is not None]

    def bootstrap(self, *by: Member) -> None:
        for member in by:
            member.request("bootstrap", servers=[self.entry(other) for other in self.members.values()])

    def settle(self) -> Member:
        """Start a new cluster for a test that relies on its leader, and return that Python server."""
        for member in self.members.values():
            member.settings["timeout"] = clusters.STABLE_TIMEOUT
        self.start()
        python = self.of("py")
        self.bootstrap(python)
        python.request("campaign")
        self.write(1)
        self.converge()
        return self.lead(python)

    def entry(self, member: Member, suffrage: str = "Voter") -> dict[str, str]:
        return {"id": member.id, "address": member.address, "suffrage": suffrage}

    # Leaders.

    def leader(self, among: Iterable[Member] | None = None) -> Member:
        """Wait until a quorum of ``among`` (default: all running) agrees on a leader, and return it."""
        queried = list(among or self.running())

        def agreed() -> Member | None:
            reported = {member.id: member.status() for member in queried}
            for member in queried:
                followed = sum(s["leader"] == member.id for s in reported.values())
                if reported[member.id]["state"] == "Leader" and followed > len(self.voters(reported)) // 2:
                    return member
            return None

        found = eventually(agreed, f"one of {[member.id for member in queried]} leads")
        assert isinstance(found, Member)
        return found

    def voters(self, reported: dict[str, dict[str, Any]]) -> list[str]:
        """Return the voters according to the most up-to-date of the given statuses."""
        furthest = max(reported.values(), key=lambda status: (status["term"], status["last_index"]))
        return [m["id"] for m in furthest["members"] if m["suffrage"] == "Voter"]

    def lead(self, member: Member, among: Iterable[Member] | None = None) -> Member:
        """Request leadership transfers until ``member`` is the leader."""

        def leads() -> bool:
            leader = self.leader(among)
            if leader is member:
                return True
            try:
                leader.request("transfer", id=member.id, address=member.address)
            except OperationError:
                pass  # A transfer can fail under load; retry.
            return False

        eventually(leads, f"{member.id} leads")
        return member

    # Clients.

    def apply(self, size: int, among: Iterable[Member] | None = None, extensions: str = "") -> None:
        """Apply one command of ``size`` bytes through the current leader."""
        while self._outcome(among, "apply", size=size, prefix="", extensions=extensions) is None:
            pass

    def write(self, count: int, among: Iterable[Member] | None = None) -> None:
        """Apply ``count`` small commands through the leader, and record them as acknowledged."""
        done = None
        while done != count:
            # Use a new prefix, so that commands with an unknown outcome are not resent.
            prefix = f"w{next(self._names)}-"
            done = self._outcome(among, "write", count=count, prefix=prefix)
        self.acknowledged += [f"{prefix}{i}" for i in range(count)]

    def _outcome(self, among: Iterable[Member] | None, do: str, **arguments: Any) -> Any:
        """Return the leader's response, or None if it lost leadership, which can happen under load."""
        try:
            return self.leader(among).request(do, **arguments)
        except OperationError as error:
            assert error.outcome != "other", error
            return None

    def verify(self, leader: Member) -> None:
        """Have ``leader`` verify its leadership, and retry if it loses leadership first."""

        def verified() -> bool:
            self.lead(leader)
            return done(leader, "verify")

        eventually(verified, f"{leader.id} has verified its leadership")

    def change(
        self, do: str, member: Member, by: Member | None = None, among: Iterable[Member] | None = None
    ) -> None:
        """Add, demote or remove ``member``, and retry if the leader changes.

        If ``by`` is given, leadership is transferred to it first.
        """
        suffrage = {"add_voter": "Voter", "add_nonvoter": "Nonvoter", "demote": "Nonvoter", "remove": None}[
            do
        ]
        arguments = {"id": member.id} | ({"address": member.address} if do.startswith("add") else {})

        def changed() -> bool:
            leader = self.lead(by, among) if by is not None else self.leader(among)
            present = {m["id"]: m["suffrage"] for m in leader.status()["members"]}
            if present.get(member.id) == suffrage:
                return done(leader, "barrier")
            return done(leader, do, **arguments)

        eventually(changed, f"{do} {member.id}")

    # Invariants.

    def converge(self) -> dict[str, Any]:
        """Wait until all running members have applied the same commands, and return the leader's status.

        Raises:
            AssertionError: The members do not converge, or a command was lost or applied twice.
        """
        while True:
            leader = self.leader()
            try:
                leader.request("barrier")
                break
            except OperationError:
                continue
        goal = leader.status()

        def equal() -> bool:
            return all(
                (s["count"], s["digest"]) == (goal["count"], goal["digest"])
                for s in (member.status() for member in self.running())
            )

        try:
            eventually(equal, "all members have applied the same commands")
        except AssertionError as error:
            reported = {member.id: (member.language, member.status()) for member in self.running()}
            raise AssertionError(f"{error}: {reported}") from None
        for member in self.running():
            kept = member.request("commands", prefix="w")
            assert len(kept) == len(set(kept)), f"{member.id} applied a command twice"
            missing = set(self.acknowledged) - set(kept)
            assert not missing, f"{member.id} lost {len(missing)} commands, including {sorted(missing)[:5]}"
        return goal
