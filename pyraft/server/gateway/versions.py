"""Raise the cluster version once every member supports it.

Older releases cannot run in the cluster afterward. The leader therefore waits for an hour after the last member
has been upgraded, so that the operator can still roll back, unless a feature needs the new version sooner. The
leader does not wait until the first use of such a feature, because a member may be down by then, and the
version can be raised only while every member responds.

Safety does not depend on this module: a member that is too old stops by itself (see ``pyraft.store.versions``).
The checks here protect availability, by not raising the version while such a member exists.

The class version of a ``Replicated`` state machine is raised in the same way, but only when a call needs it.
A ``Store`` beside the state machine is enabled as soon as every member has one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any

from ...configuration import Server
from ...errors import CommandFailedError, ConfigError, NotAppliedError, RaftError, UnsupportedProtocolError
from ...fsm import disk_state
from ...futures import RaftFuture
from ...log import Log
from ...raft import Raft
from ...runtime import Runtime
from ...store import Sessions, extensions, pack_refusal
from ...store.calls import pack_migration
from ...store.codec import command_error, pack, unpack
from ...store.commands import _preferred_version
from ...store.dispatch import (
    class_versions,
    expected_version,
    harmless_form,
    is_store,
    required_class_version,
    required_version,
)
from ...store.versions import INITIAL_VERSION, MAX_VERSION, SAFE_DROPS, SIDE_STORE, raise_version
from .futures import start_after, when_all_done
from .proposals import STORE_DISABLED, VERSION

_log = logging.getLogger(__name__)

_PROBE_TIMEOUT = 1.0
_RETRY_SECONDS = 1.0
_ROLLBACK_SECONDS = 3600.0
_POLL_SECONDS = 60.0
_FIRST_LEADER_ENTRY = 2
"""The index of the entry that follows the initial configuration."""
_UNKNOWN_COMMAND = pack_refusal(command_error("BadCommand"))


class _ClassVersionError(UnsupportedProtocolError):
    """Some members do not run the class version that a call requires."""


class ClusterVersions:
    """Checks which versions the members support, and raises the cluster version from the leader.

    The public methods are thread-safe and never block.
    """

    def __init__(self, raft: Raft, sessions: Sessions, runtime: Runtime) -> None:
        self._raft = raft
        self._sessions = sessions
        self._runtime = runtime
        self._id = raft.status().id
        self._lock = runtime.lock()
        self._attempts: dict[int, RaftFuture[Any]] = {}  # The latest attempt to reach each version.
        self._first_attempt: RaftFuture[Any] | None = None
        self._store_attempt: RaftFuture[Any] | None = None
        self._responded: set[str] = set()  # The members whose gateway has responded to a probe.
        self._retry_at = -inf
        self._logged_errors: dict[str, str] = {}
        self._polled_at = runtime.now()
        self._supported_since: dict[int, float] = {}  # Since when all members have supported each version.
        sessions._check_upgrade = self._check_restore

    @property
    def current(self) -> int:
        """The cluster version that this server has applied."""
        return self._sessions.cluster_version

    def require(self, version: int, preferred: int = INITIAL_VERSION) -> RaftFuture[Any]:
        """Return a future that resolves once this server has applied at least ``version``.

        Call this method on the leader. If the cluster version is lower, the leader probes all members,
        including non-voters, and raises the cluster version if they all support ``version``. Concurrent calls
        share one attempt. If the version has to rise and they all support ``preferred``, it rises that far.

        Raises:
            UnsupportedProtocolError: Through the future, if members are too old or do not respond. The
                message names them.
            RaftError: Through the future, for the same reasons as ``Raft.apply``.
        """
        future: RaftFuture[Any] = RaftFuture(self._runtime)
        if self.current >= version:
            future.try_set_result(None)
            return future
        with self._lock:
            attempt = self._attempts.get(version)
            if attempt is not None and not attempt.done():
                return attempt
            self._attempts[version] = future
        try:
            self._poll_and_raise(version, preferred, future)
        except RaftError as error:  # The server is shut down.
            future.try_set_exception(error)
        return future

    def prepare(self, commands: Sequence[bytes], minimum: int = INITIAL_VERSION) -> RaftFuture[Any] | None:
        """Raise the cluster version and the class version as far as ``commands`` require.

        Args:
            minimum: The cluster version that accompanying commands for the store beside the state machine need.

        Returns:
            None if they need only the initial versions, and otherwise a future like that of ``require``. If it
            fails, pass each command through ``harmless`` before appending it.
        """
        version = max([minimum, *(required_version(self._sessions, command) for command in commands)])
        if version == INITIAL_VERSION:
            return self.first_attempt()
        attempt = self.require(version, max(map(_preferred_version, commands), default=INITIAL_VERSION))
        class_version = max(
            (required_class_version(self._sessions, command) for command in commands), default=0
        )
        if not class_version:
            return attempt
        future: RaftFuture[Any] = RaftFuture(self._runtime)
        start_after(
            [attempt], lambda: attempt if attempt.exception() else self._migrate(class_version), future
        )
        return future

    def first_attempt(self) -> RaftFuture[Any] | None:
        """Return this server's first attempt to reach the version that protects the state, until it is done.

        Commands wait for it, and are appended whatever its outcome. They do not wait for later attempts, which
        would slow every command for as long as a member is old or down.
        """
        if self._first_attempt is None:
            if self.current >= SAFE_DROPS or expected_version(self._sessions) < SAFE_DROPS:
                return None
            self._first_attempt = self.require(SAFE_DROPS)
        return None if self._first_attempt.done() else self._first_attempt

    def enable_store(self) -> RaftFuture[Any]:
        """Like ``require``, but enable the ``Store`` beside the state machine if every member has one."""
        future: RaftFuture[Any] = RaftFuture(self._runtime)
        with self._lock:
            if self._store_attempt is not None and not self._store_attempt.done():
                return self._store_attempt
            self._store_attempt = future
        try:
            members = self._raft.status().configuration.servers
            probes = self._probe_all(members)
            # Until this is applied, the server may not know that an earlier leader has enabled the store.
            caught_up = self._raft.read_index(_PROBE_TIMEOUT)
        except RaftError as error:  # The server is shut down.
            future.try_set_exception(error)
            return future

        def propose() -> RaftFuture[Any]:
            if self._sessions.is_store_enabled:  # A new leader has applied the entry in the meantime.
                return self.require(SIDE_STORE)
            caught_up.result()
            self._check_stores(members, probes)
            _log.info("enabling keys, locks and queues beside the state machine, which every member supports")
            raised = self._raft.apply_log(Log(extensions=raise_version(SIDE_STORE)), 0)
            enabled: RaftFuture[Any] = RaftFuture(self._runtime)
            entry = Log(extensions=extensions.enable_store())
            start_after(
                [raised], lambda: raised if raised.exception() else self._raft.apply_log(entry, 0), enabled
            )
            return enabled

        start_after([*probes.values(), caught_up], propose, future)
        return future

    def _check_stores(self, members: Sequence[Server], probes: Mapping[str, RaftFuture[bytes]]) -> None:
        """Raise an error unless this server leads ``members``, and all of them have a store."""
        status = self._raft.status()
        if status.leader_id != self._id or members != status.configuration.servers:
            raise NotAppliedError("the leader or the membership changed while the store was being enabled")
        descriptions = {id: _description(probe) for id, probe in self._without_absentees(probes).items()}
        lacking = [self._id] if self._sessions.store is None else []
        lacking += [
            id for id, about in descriptions.items() if about is not None and not about.get("has_store")
        ]
        unreachable = [id for id, about in descriptions.items() if about is None]
        advice = (
            [f"restart {', '.join(sorted(lacking))} with store=True (pyraft serve --store)"]
            if lacking
            else []
        )
        advice += [f"restart or remove {', '.join(unreachable)} (no response)"] if unreachable else []
        if advice:
            raise UnsupportedProtocolError(
                f"{STORE_DISABLED}; use call() or apply(), or enable them: {'; '.join(advice)}"
            )

    def _without_absentees(self, probes: Mapping[str, RaftFuture[bytes]]) -> Mapping[str, RaftFuture[bytes]]:
        """Leave out the members of a new cluster that have not started yet, if the application needs a newer version.

        Otherwise such an application could not work with a mere quorum until every member had run once. A new
        cluster has no older deployment to protect.

        Raises:
            NotAppliedError: This server leads, and those that have responded are no quorum. The others may all
                stop at the entry.
        """
        self._responded.update(id for id, probe in probes.items() if probe.exception() is None)
        is_needed = self._has_side_store or expected_version(self._sessions) > INITIAL_VERSION
        if not is_needed or not self._is_first_term:
            return probes
        status = self._raft.status()
        # A follower may have been upgraded during the first term, under a leader of an older release.
        present = {*self._responded, self._id, status.leader_id}
        voters = {voter.id for voter in status.configuration.voters}
        if status.leader_id == self._id and len(voters & present) <= len(voters) // 2:
            absent = ", ".join(sorted(voters - present))
            raise NotAppliedError(f"the leader is waiting for {absent} to report the supported features")
        return {id: probe for id, probe in probes.items() if id in present}

    @property
    def _is_first_term(self) -> bool:
        return self._raft._state.log.term_at(_FIRST_LEADER_ENTRY) == self._raft.term

    @property
    def _has_side_store(self) -> bool:
        return self._sessions.store is not None and not is_store(self._sessions)

    def harmless(self, command: bytes) -> bytes:
        """Return a form of ``command`` that no member stops at. It is empty if the command must be rejected."""
        return harmless_form(self._sessions, command, self.current)

    def _migrate(self, version: int) -> RaftFuture[Any]:
        """Append the migration to a class version, if every member has the code for it."""
        members = self._raft.status().configuration.servers
        probes = self._probe_all(members)

        def propose() -> RaftFuture[Any]:
            if members != self._raft.status().configuration.servers:
                raise NotAppliedError("the membership changed while the state was being migrated")
            current, supported = class_versions(self._sessions)
            present = self._without_absentees(probes)
            reports = {id: _reported_version(probe, "max_class_version") for id, probe in present.items()}
            advice = _advise_on_members(version, {self._id: supported, **reports}, "the application")
            if advice and current < version:
                raise _ClassVersionError(
                    f"class version {version} is required, but the state has version {current}: {advice}"
                )
            return self._raft.apply_log(Log(data=pack_migration(version), extensions=extensions.do()), 0)

        future: RaftFuture[Any] = RaftFuture(self._runtime)
        start_after(list(probes.values()), propose, future)
        return future

    def upgrade_if_due(self) -> None:
        """Raise the cluster version if the state machine needs a newer one or the rollback period is over.

        The leader calls this method periodically.
        """
        wanted, now = (
            max(self._sessions.wanted_version, expected_version(self._sessions)),
            self._runtime.now(),
        )
        if self.current < MAX_VERSION:
            # A new cluster has no release to roll back to. If it waited, a member might go down meanwhile, and
            # leave its tables without safe drops for as long as that lasts.
            is_urgent = disk_state(self._sessions) is not None and self._is_first_term
            if now >= self._polled_at + (_RETRY_SECONDS if is_urgent else _POLL_SECONDS):
                self._polled_at = now
                self._poll_support(now, 0 if is_urgent else _ROLLBACK_SECONDS)
        wants_store = self._has_side_store and not self._sessions.is_store_enabled
        if (wanted > self.current or wants_store) and now >= self._retry_at:
            self._retry_at = now + _RETRY_SECONDS
            if wanted > self.current:  # A member without a store does not prevent this.
                self.require(wanted).add_done_callback(self._log_failure)
            if wants_store:
                self.enable_store().add_done_callback(self._log_failure)

    def add_if_supported(
        self, addresses: Mapping[str, str], add: Callable[[], RaftFuture[Any]]
    ) -> RaftFuture[Any]:
        """Call ``add`` and return its outcome, unless a server in ``addresses`` is too old for the cluster.

        A server that does not respond is added, because it may be started later.

        Raises:
            ConfigError: Through the future, if a server reports a version that is too low, or lacks the
                cluster's state machine.
        """
        version, others = self.current, [id for id in addresses if id != self._id]
        is_custom = not is_store(self._sessions)
        if (version == INITIAL_VERSION and not is_custom) or not others:
            return add()
        probes = {id: self._probe(id, addresses[id]) for id in others}

        def check_and_add() -> RaftFuture[Any]:
            for id, probe in probes.items():
                address = addresses[id]
                supported = _reported_version(probe)
                if supported is not None and supported < version:
                    raise ConfigError(
                        f"cannot add {id!r}: the cluster version is {version}, but the server at {address!r} "
                        f"supports only version {supported}. Upgrade pyraft on that server"
                    )
                about = _description(probe)
                # Comparing results misses this if the leader has applied no command since it started.
                if is_custom and about and about.get("is_store"):
                    raise ConfigError(
                        f"cannot add {id!r}: the cluster has its own state machine, but the server at {address!r} "
                        "runs the key-value store. Start it with the same fsm (pyraft serve --fsm)"
                    )
                if (
                    self._has_side_store
                    and self._sessions.is_store_enabled
                    and about
                    and not about.get("has_store")
                ):
                    raise ConfigError(
                        f"cannot add {id!r}: the cluster has keys, locks and queues beside its state machine. Start "
                        f"the server at {address!r} with store=True (pyraft serve --store)"
                    )
            return add()

        outcome: RaftFuture[Any] = RaftFuture(self._runtime)
        start_after(list(probes.values()), check_and_add, outcome)
        return outcome

    def _check_restore(self, version: int, enables_store: bool) -> None:
        """Reject a restore that raises the cluster version or enables the store, if members would stop at it.

        Only the loaded backup shows what it needs, so this runs on the FSM thread and blocks it for one probe.
        A restore often follows a disaster, so members that are down do not prevent it while a quorum responds.

        Raises:
            UnsupportedProtocolError: If the restore is rejected. The message names the members.
        """
        members = self._raft.status().configuration
        probes, finished = self._probe_all(members.servers), self._runtime.signal()
        when_all_done(list(probes.values()), finished.set)
        finished.wait(2 * _PROBE_TIMEOUT)
        descriptions = {id: _description(probe) if probe.done() else None for id, probe in probes.items()}
        silent = [voter for voter in members.voters if descriptions.get(voter.id, {}) is None]
        reports = {
            id: None if about is None else supported_version(about)
            for id, about in descriptions.items()
            if about is not None or 2 * len(silent) >= len(members.voters)
        }
        if advice := _advise_on_members(version, reports):
            raise UnsupportedProtocolError(f"its state requires cluster version {version}: {advice}")
        lacking = [id for id, about in descriptions.items() if about and not about.get("has_store")]
        if enables_store and lacking:
            raise UnsupportedProtocolError(
                f"it has keys, locks and queues beside the state machine: restart {', '.join(lacking)} with "
                "store=True (pyraft serve --store)"
            )

    def _probe(self, id: str, address: str | None = None) -> RaftFuture[bytes]:
        return self._raft.ask(id, pack([VERSION, "who"]), _PROBE_TIMEOUT, address)

    def _probe_all(self, members: Iterable[Server]) -> dict[str, RaftFuture[bytes]]:
        return {member.id: self._probe(member.id) for member in members if member.id != self._id}

    def _poll_support(self, now: float, period: float) -> None:
        """Raise the version if every poll during the rollback ``period`` found that all members support it."""
        try:
            probes = self._probe_all(self._raft.status().configuration.servers)
        except RaftError:  # The server is shut down.
            return

        def evaluate() -> None:
            # A member of the previous release must not hold back the versions that it does support.
            common = min([MAX_VERSION, *(_reported_version(probe) or 0 for probe in probes.values())])
            since = {version: self._supported_since.get(version, now) for version in range(1, common + 1)}
            self._supported_since = since
            if due := [version for version in since if now - since[version] >= period]:
                self.require(max(due))

        when_all_done(list(probes.values()), evaluate)

    def _poll_and_raise(self, version: int, preferred: int, future: RaftFuture[Any]) -> None:
        members = self._raft.status().configuration.servers
        probes = self._probe_all(members)

        def propose() -> RaftFuture[Any]:
            if self._raft.status().configuration.servers != members:
                raise NotAppliedError("the membership changed while the cluster version was being raised")
            reports = {id: _reported_version(probe) for id, probe in self._without_absentees(probes).items()}
            if advice := _advise_on_members(version, reports):
                raise UnsupportedProtocolError(
                    f"cluster version {version} is required, but the cluster is at version "
                    f"{self.current}: {advice}"
                )
            target = version if _advise_on_members(preferred, reports) else max(version, preferred)
            _log.info("raising the cluster version to %d, which every member supports", target)
            return self._raft.apply_log(Log(extensions=raise_version(target)), 0)

        start_after(list(probes.values()), propose, future)

    def _log_failure(self, attempt: Any) -> None:
        error = attempt.exception()
        action = "enable the store" if str(error).startswith(STORE_DISABLED) else "raise the cluster version"
        if isinstance(error, UnsupportedProtocolError) and str(error) != self._logged_errors.get(action):
            self._logged_errors[action] = str(error)
            _log.warning("failed to %s: %s; retrying", action, error)


def explain_rejection(result: bytes, attempt: RaftFuture[Any]) -> bytes:
    """Return the result of a command that needs a newer version, adding the reason if it was rejected.

    Such a command is appended even if ``attempt``, the future of ``require``, has failed. Members of every
    release then reject it in the same way, and it uses up its sequence number. If the leader rejected it
    without appending it, the client would reuse the number, and a delayed copy of the command could still be
    applied.
    """
    if result != _UNKNOWN_COMMAND:
        return result
    reason = attempt.exception() or "the cluster version was too low when it was applied; send it again"
    return version_too_low(reason)


def version_too_low(reason: object) -> bytes:
    """Encode the result of a command that was rejected because of the cluster version."""
    kind = "ClassVersionTooLow" if isinstance(reason, _ClassVersionError) else "ClusterVersionTooLow"
    return pack_refusal(CommandFailedError(kind, f"the command changed nothing: {reason}"))


def supported_version(description: Mapping[str, Any], field: str = "max_cluster_version") -> int:
    """Return the highest cluster version that a member supports, according to its ``Gateway.describe``."""
    version = description.get(field)
    return version if type(version) is int else INITIAL_VERSION


def summarize_versions(members: Iterable[Mapping[str, Any]]) -> dict[str, int | None]:
    """Return the version fields of ``/v1/status``.

    ``max_cluster_version`` is the highest version that all members support, or None if a member did not
    respond.
    """
    members = list(members)
    is_known = members and all(member["answers"] for member in members)
    return {
        "cluster_version": max(
            (member.get("cluster_version", INITIAL_VERSION) for member in members), default=INITIAL_VERSION
        ),
        "max_cluster_version": min(map(supported_version, members)) if is_known else None,
    }


def _reported_version(probe: RaftFuture[bytes], field: str = "max_cluster_version") -> int | None:
    """Return the version in the response to a completed probe, or None if there was no response."""
    description = _description(probe)
    return None if description is None else supported_version(description, field)


def _description(probe: RaftFuture[bytes]) -> Mapping[str, Any] | None:
    """Return the response to a completed probe, or None if there was none."""
    try:
        description = unpack(probe.result())
    except (UnsupportedProtocolError, ConfigError):  # The server runs, but has no gateway.
        return {}
    except RaftError:
        return None
    return description if isinstance(description, dict) else {}


def _advise_on_members(version: int, reports: Mapping[str, int | None], software: str = "pyraft") -> str:
    """Return what the operator must do before ``version`` can be reached, or an empty string if nothing."""
    outdated = [id for id, supported in reports.items() if supported is not None and supported < version]
    unreachable = [id for id, supported in reports.items() if supported is None]
    advice = []
    if outdated:
        advice.append(f"upgrade {software} on {', '.join(outdated)}")
    if unreachable:
        advice.append(f"restart or remove {', '.join(unreachable)} (no response)")
    return "; ".join(advice)
