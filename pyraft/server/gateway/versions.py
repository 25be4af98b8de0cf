"""Enable a cluster version, a class version or the store beside a state machine once every member supports it.

Older releases cannot run in the cluster once its version has been raised. The leader therefore waits for an hour
after the last member has been upgraded, so that the operator can still roll back, unless a feature needs the new
version sooner. The leader does not wait until the first use of such a feature, because a member may be down by
then, and the version can be raised only while every member responds. A new cluster has no release to roll back
to, so it takes the highest version at once.

Safety does not depend on this module: a member that is too old stops by itself (see ``pyraft.store.versions``).
The checks here protect availability, by not raising the version while such a member exists.

The class version of a state machine is raised in the same way, but only when a call needs it; see ``migrations``.
The commands and types within a class version are enabled by ``manifests``.
A ``Store`` beside the state machine is enabled as soon as every member has one.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any

from ...errors import CommandFailedError, ConfigError, NotAppliedError, UnsupportedProtocolError
from ...futures import RaftFuture
from ...log import Log
from ...raft import Raft
from ...runtime import Runtime
from ...store import Sessions, extensions, pack_refusal
from ...store.calls import pack_migration
from ...store.codec import TOO_EARLY
from ...store.commands import required_version as required_store_version
from ...store.dispatch import (
    call_in,
    class_versions,
    expected_version,
    harmless_form,
    is_store,
    required_class_version,
    required_version,
)
from ...store.internals import SessionsInternals, preferred_version
from ...store.versions import (
    INITIAL_VERSION,
    MAX_VERSION,
    SAFE_DROPS,
    SIDE_STORE,
    TRIED_MIGRATIONS,
    raise_version,
)
from .calls.clock import ClockRepair
from .calls.first_session import FirstSession
from .calls.manifests import Manifests
from .futures import chain
from .migrations import ClassVersionError, Migrations
from .proposals import STORE_DISABLED
from .survey import (
    PROBE_TIMEOUT,
    Description,
    Features,
    Survey,
    Surveyor,
    applied_version,
    describe_features,
    find_lacking,
    has_class,
    supported_features,
)

_log = logging.getLogger(__name__)

_RETRY_SECONDS = 1.0
_ROLLBACK_SECONDS = 3600.0
_POLL_SECONDS = 60.0
_STORE = Features(SIDE_STORE, store=True)

_Step = tuple[Features, Log | None]
"""A log entry, or None for a migration, and what every member must support before it is appended."""


class StoreDisabledError(UnsupportedProtocolError):
    """Some members have no store beside their state machine."""


class ClusterVersions:
    """The version gate: it enables features from the leader, and keeps out servers that lack them.

    The public methods never block, and all except ``tick`` are thread-safe.

    Attributes:
        holds_migrations: Whether this member leaves it to the operator to start a migration.
    """

    def __init__(self, raft: Raft, sessions: Sessions, runtime: Runtime) -> None:
        self.holds_migrations = False
        self._raft = raft
        self._sessions = sessions
        self._runtime = runtime
        self._surveyor = Surveyor(raft, sessions, runtime)
        self.migrations = Migrations(raft, sessions, runtime)
        self.manifests = Manifests(raft, sessions, runtime, self._surveyor)
        self.first_session = FirstSession(raft, sessions, runtime, self._surveyor)
        self._clock = ClockRepair(raft, sessions, runtime, self._surveyor)
        self._first_manifest: RaftFuture[Any] | None = None
        self._has_caught_up = False
        self._lock = runtime.lock()
        self._attempts: dict[tuple[Features, bool], RaftFuture[Any]] = {}  # The attempts in progress.
        self._first_attempts: dict[bool, RaftFuture[Any]] = {}  # By whether the state was unprotected.
        self._held: deque[Callable[[], None]] = deque()  # The commands that wait for ``_obstacle``.
        self._migration_failed_at = self._retry_at = self._polled_at = -inf
        self._logged_errors: dict[str, str] = {}
        self._supported_since: dict[int, float] = {}  # Since when all members have supported each version.
        SessionsInternals(sessions).guard_restores(self._check_restore)

    @property
    def current(self) -> int:
        """The cluster version that this server has applied."""
        return self._sessions.cluster_version

    def _enabled(self) -> Features:
        return Features(self.current, class_versions(self._sessions)[0], self._sessions.is_store_enabled)

    def _then(self, first: RaftFuture[Any], step: Callable[[RaftFuture[Any]], Any]) -> RaftFuture[Any]:
        return chain(first, step, RaftFuture(self._runtime))

    # -- admission of commands -------------------------------------------------------------------

    def admit(self, commands: Sequence[bytes], store_commands: Sequence[bytes]) -> RaftFuture[Any] | None:
        """Enable what the commands for the state machine, and those for the store beside it, require.

        Returns:
            None if the commands can be appended as they are. Otherwise a future like that of ``require``; once it
            is done, pass each command for the state machine through ``harmless``. It succeeds without a migration
            if the calls also work with the current class version.
        """
        attempt = self._admit_versions(commands, store_commands)
        if attempt is None:
            return self.manifests.admit(commands)

        def activate(_: object) -> Any:
            activated = self.manifests.admit(map(self._form, commands))
            return (
                attempt if activated is None else self._then(activated, lambda done: done.result() or attempt)
            )

        return self._then(attempt, activate)

    def _admit_versions(
        self, commands: Sequence[bytes], store_commands: Sequence[bytes]
    ) -> RaftFuture[Any] | None:
        sessions, version, class_version = self._sessions, INITIAL_VERSION, 1
        for command in commands:
            if (needed := required_version(sessions, command)) > INITIAL_VERSION:
                version = max(version, needed)
                class_version = max(class_version, required_class_version(sessions, command))
        for command in store_commands:
            version = max(version, required_store_version(command))
        lacks_store = bool(store_commands) and not sessions.is_store_enabled
        if version <= sessions.cluster_version and class_version == 1 and not lacks_store:
            return None
        preferred = max(map(preferred_version, commands), default=INITIAL_VERSION)
        attempt = self.require(Features(version, store=lacks_store), preferred)
        if class_version == 1:
            return attempt
        attempt = self._then(attempt, partial(self._record_defaults, commands))
        return self._then(attempt, partial(self._migrate, commands, class_version))

    def _record_defaults(self, commands: Sequence[bytes], raised: RaftFuture[Any]) -> RaftFuture[Any] | None:
        """Update the manifest if a compatible call might need the migration only for the default of a parameter."""
        raised.result()
        calls = (call_in(self._sessions, command) for command in commands if not self._form(command))
        is_compatible = any(call and call.compatible_with <= self._enabled().class_version for call in calls)
        return self.manifests.update() if is_compatible and self.manifests.is_enabled else None

    def is_holding(self) -> bool:
        """Return whether a new command must pass through ``hold`` before ``admit``."""
        return bool(self._held) or self._obstacle() is not None

    def hold(self, resume: Callable[[], None]) -> None:
        """Call ``resume`` after the first attempt, any migration, and the commands that were held earlier."""
        with self._lock:
            self._held.append(resume)
            if len(self._held) > 1:
                return
        self._release_held()

    def _release_held(self, _: object = None) -> None:
        while (obstacle := self._obstacle()) is None:  # A released command may start a migration.
            try:
                self._held[0]()  # It stays in the queue meanwhile, or a new command would overtake it.
            except Exception:  # All later commands would wait forever.
                _log.exception("failed to submit a command")
            with self._lock:
                self._held.popleft()
                if not self._held:
                    return
        obstacle.add_done_callback(self._release_held)

    def _obstacle(self) -> RaftFuture[Any] | None:
        for running in (self.migrations.running, self.first_session.running):
            if running is not None:
                return running
        return self._first_attempt()

    def _first_attempt(self) -> RaftFuture[Any] | None:
        """Return this server's first attempt to raise the version of a new cluster or an unprotected state.

        The first attempt to record a manifest follows it.
        Commands wait until it is done, and are appended whatever its outcome. They do not wait for later
        attempts, which would slow every command for as long as a member is old or down.
        """
        if self._first_manifest is None and self.manifests.is_enabled and self.manifests.current is None:
            self._first_manifest = self.manifests.update()
            self._first_manifest.add_done_callback(lambda done: done.exception())
        if self._first_manifest is not None and not self._first_manifest.done():
            return self._first_manifest
        if self.current >= MAX_VERSION:
            return None
        is_unprotected = self.current < SAFE_DROPS <= expected_version(self._sessions)
        attempt = self._first_attempts.get(is_unprotected)
        if attempt is None and (is_unprotected or self._surveyor.is_new_cluster):
            attempt = self.require(Features(SAFE_DROPS)) if is_unprotected else self._raise_if_due()
            self._first_attempts[is_unprotected] = attempt
        return None if attempt is None or attempt.done() else attempt

    def _migrate(
        self, commands: Sequence[bytes], version: int, raised: RaftFuture[Any]
    ) -> RaftFuture[Any] | None:
        """Reach a class version after the cluster version. Calls that can do without it try only now and then."""
        raised.result()
        is_optional = all(map(self._form, commands))
        if is_optional and self._runtime.now() < self._migration_failed_at + _RETRY_SECONDS:
            return None
        migrated = self.require(Features(class_version=version))
        migrated.add_done_callback(partial(self._log_postponement, version))

        def record_failure(attempt: RaftFuture[Any]) -> None:
            if attempt.exception() is not None:
                self._migration_failed_at = self._runtime.now()

        return self._then(migrated, record_failure) if is_optional else migrated

    def _log_postponement(self, version: int, attempt: Any) -> None:
        """Log each new reason, because a compatible call succeeds without reporting it."""
        reason = str(attempt.exception() or "")
        if reason and reason != self._logged_errors.get("migrate"):
            _log.info("postponed the migration to class version %d until a later call: %s", version, reason)
        self._logged_errors["migrate"] = reason

    def harmless(self, command: bytes) -> bytes:
        """Return a form of ``command`` that no member stops at. It is empty if the command must be rejected."""
        form = self._form(command)
        return b"" if self.manifests.refusal(form) else form

    def _form(self, command: bytes) -> bytes:
        return harmless_form(self._sessions, command, self.current)

    def refusal(self, command: bytes) -> bytes | None:
        """Return the encoded result of a command that is rejected because of the manifest, or None."""
        return self.manifests.refusal(self._form(command))

    def is_new(self, command: bytes) -> bool:
        """Return whether a call that bypasses ``admit`` needs ``check_direct``."""
        if self.manifests.current is None:
            # A server that is still replaying its log cannot tell whether the state has a manifest.
            may_have_one = self.manifests.is_enabled or not self._has_caught_up
            return may_have_one and call_in(self._sessions, command) is not None
        return bool(required_class_version(self._sessions, command) or self.manifests.refusal(command))

    def check_direct(self, commands: Sequence[bytes]) -> RaftFuture[list[bytes | None]]:
        """Activate what the commands use, and return a future for the encoded refusal of each, or None.

        A call of a higher class version migrates the state by itself, without a trial, even if a member is down.
        """

        def start(caught_up: RaftFuture[Any]) -> Any:
            if not isinstance(caught_up.exception(), UnsupportedProtocolError):  # See ``_check_caught_up``.
                caught_up.result()
            self._has_caught_up = True
            return self._check_direct(commands) if self.manifests.is_enabled else [None] * len(commands)

        if self.manifests.is_enabled:
            return self._check_direct(commands)
        return self._then(self._raft.read_index(PROBE_TIMEOUT), start)

    def _check_direct(self, commands: Sequence[bytes]) -> RaftFuture[list[bytes | None]]:
        versions = [required_class_version(self._sessions, command) for command in commands]
        calls = [call for command in commands if (call := call_in(self._sessions, command))]

        def prepare(surveyed: RaftFuture[Survey]) -> RaftFuture[None]:
            survey, required = surveyed.result(), Features(class_version=max(versions))
            if advice := find_lacking(required, survey.descriptions, survey.descriptions).advice():
                raise self._rejection(required, advice)
            if not self._enabled().covers(required):
                self._check_not_held(required, survey)
            return self.manifests.update(required.class_version, calls)

        def finish(prepared: RaftFuture[None]) -> list[bytes | None]:
            error = prepared.exception()
            if not isinstance(error, ClassVersionError):
                prepared.result()
            too_early = None if error is None else version_too_low(error)
            pairs = zip(commands, versions, strict=True)
            return [
                too_early if version and too_early else self.manifests.refusal(command)
                for command, version in pairs
            ]

        def survey_if_needed(updated: RaftFuture[None]) -> RaftFuture[None] | None:
            updated.result()
            return self._then(self._surveyor.survey(), prepare) if any(versions) else None

        return self._then(self._then(self.manifests.update(0, calls), survey_if_needed), finish)

    def explain_rejection(self, command: bytes, is_for_store: bool, reason: object) -> bytes | None:
        """Return the result of a session's command that was rejected as unknown, or None if no version gates it.

        Such a command is appended even if ``admit`` has failed. Members of every release then reject it in the
        same way, and it uses up its sequence number. If the leader rejected it without appending it, the client
        would reuse the number, and a delayed copy of the command could still be applied.
        """
        if not is_for_store and (refusal := self.refusal(command)):
            return refusal
        version = (
            required_store_version(command) if is_for_store else required_version(self._sessions, command)
        )
        if not reason and not is_for_store and self.manifests.current and call_in(self._sessions, command):
            reason = ClassVersionError("the members could not run it when it was applied; send it again")
        elif version == INITIAL_VERSION:
            return None
        return version_too_low(reason or "the cluster version was too low when it was applied; send it again")

    # -- enabling features -----------------------------------------------------------------------

    def migrate(self) -> RaftFuture[int]:
        """Migrate to the highest class version that a member has, even if migrations are held.

        The future has the resulting class version, or fails like that of ``require``.
        """

        def start(surveyed: RaftFuture[Survey]) -> RaftFuture[Any]:
            members = filter(None, surveyed.result().descriptions.values())
            version = max(supported_features(about).class_version for about in members)
            needed = (
                required_version(self._sessions, pack_migration(version)) if version > 1 else INITIAL_VERSION
            )
            return self.require(Features(needed, version), is_requested=True)

        migrated = self._then(self._surveyor.survey(), start)
        return self._then(migrated, lambda done: done.result() or self._enabled().class_version)

    def _check_not_held(self, required: Features, survey: Survey) -> None:
        others = filter(None, survey.descriptions.values())
        if self.holds_migrations or any(about.get("holds_migrations") for about in others):
            raise self._rejection(required, "migrations are held; run `pyraft migrate`")

    def require(
        self, required: Features, preferred: int = INITIAL_VERSION, is_requested: bool = False
    ) -> RaftFuture[Any]:
        """Return a future that resolves once this server has applied the entries that enable ``required``.

        The leader appends these entries if all members, including non-voters, support them. Concurrent calls share
        one attempt. If the cluster version has to rise and all members support ``preferred``, it rises that far.
        A migration that any member holds runs only if the operator has asked for it, as ``is_requested`` says.

        Raises:
            UnsupportedProtocolError: Through the future, if members lack a feature or do not respond. The message
                names them.
            NotLeaderError: Through the future, if no member stands in the way but this server is a follower.
            RaftError: Through the future, for the same reasons as ``Raft.apply``.
        """
        future: RaftFuture[Any] = RaftFuture(self._runtime)
        if self._enabled().covers(required):
            future.try_set_result(None)
            return future
        with self._lock:
            self._attempts = {key: attempt for key, attempt in self._attempts.items() if not attempt.done()}
            if self._attempts.setdefault((required, is_requested), future) is not future:
                return self._attempts[required, is_requested]

        def start(surveyed: RaftFuture[Survey]) -> RaftFuture[Any] | None:
            survey, version = surveyed.result(), required.cluster_version
            is_due = self._enabled().class_version < required.class_version
            if is_due and not is_requested and not find_lacking(required, survey.descriptions).class_version:
                self._check_not_held(required, survey)
            if self.current < version and not any(find_lacking(Features(preferred), survey.descriptions)):
                version = max(version, preferred)
            with_trial = required._replace(cluster_version=TRIED_MIGRATIONS)
            if required.class_version > 1 and not any(find_lacking(with_trial, survey.descriptions)):
                version = max(version, TRIED_MIGRATIONS)
            return self._append(_steps(required._replace(cluster_version=version)), survey)

        return chain(self._surveyor.survey(), start, future)

    def _append(self, steps: Sequence[_Step], survey: Survey) -> RaftFuture[Any] | None:
        """Append the entries that are still needed, each after the previous one has been applied."""
        steps = [step for step in steps if not self._enabled().covers(step[0])]
        if not steps:
            return None
        required, entry = steps[0]
        if self._raft.status().configuration != survey.configuration:
            raise NotAppliedError("the membership changed while the members reported their features")
        may_be_silent = self._may_be_silent(required, survey)
        lacking = find_lacking(required, survey.descriptions, may_be_silent)

        def proceed(done: RaftFuture[Any]) -> RaftFuture[Any] | None:
            done.result()
            return self._append(steps[1:], survey)

        def reject_unless_enabled(caught_up: RaftFuture[Any]) -> RaftFuture[Any] | None:
            _check_caught_up(caught_up)
            if not self._enabled().covers(required):
                raise self._rejection(required, lacking.advice())
            return self._append(steps[1:], survey)

        if lacking.cluster_version or lacking.class_version or lacking.store:
            raise self._rejection(required, lacking.advice())
        if lacking.response:  # They do not matter if this server has merely not applied the entry yet.
            return self._then(self._raft.read_index(PROBE_TIMEOUT), reject_unless_enabled)
        migrate = partial(self.migrations.migrate, required.class_version, survey, may_be_silent)
        if entry is not None:
            applied: RaftFuture[Any] = self._raft.apply_log(entry, 0)
        elif self.manifests.is_enabled:  # The entry that follows the migration must find the new manifest.
            applied = self._then(
                self.manifests.update(required.class_version), lambda done: done.result() or migrate()
            )
        else:
            applied = migrate()
        applied.add_done_callback(self._log_success)
        return self._then(applied, proceed)

    def _may_be_silent(self, required: Features, survey: Survey) -> set[str]:
        """Return the members that need not respond before ``required`` is enabled.

        Raises:
            NotAppliedError: No quorum of a new cluster has responded yet. The others may all stop at the entry.
        """
        if Features(applied_version(survey.descriptions.values())).covers(required):
            return set(survey.descriptions)  # The cluster version never decreases, so this server is behind.
        if not self._surveyor.is_new_cluster:
            return set()
        if not survey.has_quorum():
            raise NotAppliedError("the cluster is waiting for a quorum to report the supported features")
        # A new cluster has no older deployment to protect, but a silent leader would append a command unchecked.
        return {id for id in survey.descriptions if id != self._raft.leader_id}

    def _rejection(self, required: Features, advice: str) -> UnsupportedProtocolError:
        enabled = self._enabled()
        if required.store:
            return StoreDisabledError(f"{STORE_DISABLED}; use call() or apply(), or enable them: {advice}")
        if required.class_version > 1:
            return ClassVersionError(
                f"class version {required.class_version} is required, but the state has version "
                f"{enabled.class_version}: {advice}"
            )
        return UnsupportedProtocolError(
            f"cluster version {required.cluster_version} is required, but the cluster is at version "
            f"{enabled.cluster_version}: {advice}"
        )

    def tick(self, is_leader: bool) -> None:
        """Enable what the state machine needs, and the versions whose rollback period is over."""
        now, sessions, is_new = self._runtime.now(), self._sessions, self._surveyor.is_new_cluster
        self.manifests.tick(is_leader)
        self._clock.tick(is_leader)
        if now >= self._polled_at + (_RETRY_SECONDS if is_new else _POLL_SECONDS):
            if is_leader and self.current < MAX_VERSION:
                self._polled_at = now
                self._raise_if_due()
            elif is_new and not self._surveyor.knows_all_members():
                self._polled_at = now
                self._surveyor.survey()  # This server may become the leader after a member has gone down.
        if not is_leader or now < self._retry_at:
            return
        # These attempts are separate, because a member without a store must not hold back the version.
        wanted = {
            "raise the cluster version": Features(max(sessions.wanted_version, expected_version(sessions)))
        }
        if sessions.store is not None and not sessions.is_store_enabled:
            wanted["enable the store"] = _STORE
        for action, required in wanted.items():
            if not self._enabled().covers(required):
                self._retry_at = now + _RETRY_SECONDS
                self.require(required).add_done_callback(partial(self._log_failure, action))

    def _raise_if_due(self) -> RaftFuture[Any]:
        """Raise the version if every survey during the rollback period found that all members support it."""
        now = self._runtime.now()

        def evaluate(surveyed: RaftFuture[Survey]) -> RaftFuture[Any]:
            # Each version has its own period, so an older member does not hold back those that it supports.
            since = self._supported_since = {
                version: self._supported_since.get(version, now)
                for version in range(INITIAL_VERSION, MAX_VERSION + 1)
                if not any(find_lacking(Features(version), surveyed.result().descriptions))
            }
            is_new = self._surveyor.is_new_cluster
            due = [version for version in since if is_new or now - since[version] >= _ROLLBACK_SECONDS]
            return self.require(Features(max(due, default=INITIAL_VERSION)))

        return self._then(self._surveyor.survey(), evaluate)

    def _log_success(self, applied: Any) -> None:
        if applied.exception() is None:
            _log.info("enabled features cluster_version=%d class_version=%d store=%s", *self._enabled())

    def _log_failure(self, action: str, attempt: Any) -> None:
        error = attempt.exception()
        if isinstance(error, UnsupportedProtocolError) and str(error) != self._logged_errors.get(action):
            self._logged_errors[action] = str(error)
            _log.warning("failed to %s: %s; retrying", action, error)

    # -- new members and restores ----------------------------------------------------------------

    def add_if_supported(
        self, addresses: Mapping[str, str], add: Callable[[], RaftFuture[Any]]
    ) -> RaftFuture[Any]:
        """Call ``add`` and return its outcome, unless a server in ``addresses`` is too old for the cluster.

        A server that does not respond is added, because it may be started later.

        Raises:
            ConfigError: Through the future, if a server reports a version that is too low, or lacks the
                cluster's state machine.
        """
        probed = self._surveyor.probe(addresses)

        def catch_up_if_needed(_: object) -> RaftFuture[Any] | None:
            # The cluster may have enabled anything that this server supports, in an entry not yet applied here.
            supported = supported_features(describe_features(self._sessions))
            lacking = find_lacking(supported, probed.result(), may_be_silent=addresses)
            return self._raft.read_index(PROBE_TIMEOUT) if any(lacking) else None

        def check_and_add(caught_up: RaftFuture[Any]) -> RaftFuture[Any]:
            for id, about in probed.result().items():
                if about is not None and (reason := self._why_unsuitable(addresses[id], about)):
                    raise ConfigError(f"cannot add {id!r}: {reason}")
            _check_caught_up(caught_up)
            return add()

        return self._then(self._then(probed, catch_up_if_needed), check_and_add)

    def _why_unsuitable(self, address: str, about: Description) -> str:
        lacking = find_lacking(self._enabled(), {address: about})
        if lacking.cluster_version:
            return (
                f"the cluster version is {self.current}, but the server at {address!r} supports only version "
                f"{supported_features(about).cluster_version}. Upgrade pyraft on that server"
            )
        if is_store(self._sessions):
            return ""
        if about.get("is_store"):  # Comparing results misses this if the leader has applied no command yet.
            return (
                f"the cluster has its own state machine, but the server at {address!r} runs the key-value store. "
                "Start it with the same fsm (pyraft serve --fsm)"
            )
        if lacking.class_version:
            return (
                f"the state has class version {self._enabled().class_version}, but the server at {address!r} runs "
                f"version {supported_features(about).class_version}. Upgrade the application on that server"
            )
        if lacking.store:
            return (
                "the cluster has keys, locks and queues beside its state machine. Start the server at "
                f"{address!r} with store=True (pyraft serve --store)"
            )
        return ""

    def _check_restore(self, version: int, enables_store: bool) -> None:
        """Reject a restore that changes a version or enables the store, if members would stop at it.

        Only the loaded backup shows what it needs, so this runs on the FSM thread and blocks it for one survey.
        A restore often follows a disaster, so members that are down do not prevent it while a quorum responds.

        Raises:
            UnsupportedProtocolError: If the restore is rejected. The message names the members.
        """
        surveyed, finished = self._surveyor.survey(), self._runtime.signal()
        surveyed.add_done_callback(lambda _: finished.set())
        if not finished.wait(2 * PROBE_TIMEOUT):
            raise UnsupportedProtocolError("the members did not report their features in time; retry")
        survey = surveyed.result()
        may_be_silent = survey.descriptions if survey.has_quorum() else ()
        lacking = find_lacking(Features(version, store=enables_store), survey.descriptions, may_be_silent)
        if any(lacking):
            store = " and keys, locks and queues beside the state machine" if enables_store else ""
            raise UnsupportedProtocolError(
                f"its state requires cluster version {version}{store}: {lacking.advice()}"
            )
        loaded = class_versions(self._sessions)[0]
        if ids := [id for id, about in survey.descriptions.items() if about and not has_class(about, loaded)]:
            raise UnsupportedProtocolError(
                f"its state has class version {loaded}, which is missing on {', '.join(ids)}. Deploy that class there"
            )


def _check_caught_up(read_index: RaftFuture[Any]) -> None:
    error = read_index.exception()
    # A leader that serves no read index predates cluster versions, so it has enabled nothing.
    if error is not None and not isinstance(error, UnsupportedProtocolError):
        raise NotAppliedError(f"this server cannot tell yet which features are enabled: {error}")


def _steps(required: Features) -> list[_Step]:
    """Return the entries that enable ``required`` in a cluster that has enabled nothing."""
    version, class_version, store = required
    for_store = [raise_version(SIDE_STORE), extensions.enable_store()] if store else []
    return [
        *((_STORE, Log(extensions=extension)) for extension in for_store),
        (Features(version), Log(extensions=raise_version(version))),
        (Features(class_version=class_version), None),
    ]


def version_too_low(reason: object) -> bytes:
    """Encode the result of a command that was rejected because of the cluster version."""
    kind = TOO_EARLY if isinstance(reason, ClassVersionError) else "ClusterVersionTooLow"
    return pack_refusal(CommandFailedError(kind, f"the command changed nothing: {reason}"))
