"""Operations on a ``RestoreScript`` that can be held in each of their phases, and that check their own outcome.

A phase is named after the step for which the operation waits. In the phase "free", nothing holds it.
"""

import json
from dataclasses import dataclass, replace
from io import BytesIO

from pyraft import Configuration, Log, Sessions
from pyraft.errors import OutcomeUnknownError, StorageError
from pyraft.messages import AskRequest, TimeoutNowRequest
from pyraft.raft import RaftInternals
from pyraft.runtime.limits import Limits
from pyraft.snapshots import SnapshotMeta
from pyraft.snapshots.backup_file import write_backup
from pyraft.store.versions import raise_version
from pyraft.testing.checkers.futures import ApiCallKind
from pyraft.testing.sim_kv import encode_command
from tests.support.restore_scripts import Holds, state_of
from tests.support.simulated import addresses
from tests.support.write_scripts import appends, entries_from, forwards, votes

entries = entries_from(1)


def timeout_now(request):
    return isinstance(request, TimeoutNowRequest)


@dataclass
class Outcome:
    """What the members agree on in the end, and the restores that were attempted."""

    state: dict
    members: Configuration
    restores: list


class Operation:
    """One call to a server. A subclass implements ``call``, and usually ``hold`` and ``check``."""

    phases = ("free",)
    kind = None  # With an ``ApiCallKind``, the simulator checks the call's result too.

    def __init__(self, script, phase, tag, timeout=None):
        """Prepare the operation. ``tag`` identifies the data that it writes."""
        self.script, self.phase, self.tag, self.timeout = script, phase, tag, timeout
        self.server, self.holds, self.future = script.n1, Holds(script), None
        self.prepare()

    def __repr__(self):
        return f"{type(self).__name__}.{self.phase} ({self.future!r})"

    def prepare(self):
        """Take the steps that need an undisturbed cluster."""

    def hold(self):
        """Arrange for the operation to stop in its phase."""

    def call(self, raft):
        """Make the call, and return its future if it has one."""

    def check(self, outcome):
        """Assert that what the caller was told agrees with ``outcome``."""

    def start(self):
        self.hold()
        if not self.server.is_serving:
            return
        self._process, checker = self.server.group, self.script.checker.api_calls
        tracked = self.kind and checker.prepare(self.server, self.kind)
        self.future = self.call(self.server.raft)
        if tracked:
            checker.track(tracked, self.future)

    @property
    def is_pending(self):
        return self.future is not None and not self.future.done() and not self._process.dead

    @property
    def has_succeeded(self):
        return self.future is not None and self.future.done() and self.future.exception(0) is None

    @property
    def is_refused(self):
        """Whether the caller may assume that nothing was changed."""
        if self.future is None:
            return True
        error = self.future.exception(0) if self.future.done() else None
        if error is None or isinstance(error, OutcomeUnknownError | StorageError):
            return False
        return not getattr(error, "outcome_unknown", False)

    def check_effect(self, has_effect):
        if has_effect:
            assert not self.is_refused, f"{self} was refused, but took effect"
        else:
            assert not self.has_succeeded, f"{self} was acknowledged, but is lost"


# -- restores and snapshots --


class Restore(Operation):
    reversible_phases = ("verify", "read", "failing_read", "load", "end_of_load", "rollback", "confirm")
    phases = ("free", *reversible_phases, "finalize", "send", "send_to_one", "commit")
    kind = ApiCallKind.RESTORE
    backup_index = 0

    def prepare(self):
        self.data = b"invalid" if self.phase == "rollback" else json.dumps({"backup": self.tag}).encode()
        self.file = BytesIO(self.data)

    def hold(self):
        match self.phase:
            case "verify" | "read" | "failing_read":
                self.holds.before(self.file, "read")
            case "load":
                self.holds.threads("n1-fsm")
            case "end_of_load":
                self.holds.after(self.server.fsm, "restore")
            case "rollback":
                self.holds.before(self.server.raft._node.context.fsm.snapshots, "_roll_back")
            case "confirm":
                self.holds.requests(appends)
            case "finalize":
                self.holds.at_disk_point(self.server, "after snapshot", "-main")
            case "send":
                self.holds.threads("net-*-snapshot")
            case "send_to_one":
                self.holds.threads("net-n3:*-snapshot")
                self.holds.requests(entries)
            case "commit":
                self.holds.requests(entries)

    def call(self, raft):
        meta = SnapshotMeta("outside", self.backup_index, 1, Configuration(), 0, len(self.data))
        if self.phase == "verify":  # Only a backup file has this phase.
            write_backup(meta, BytesIO(self.data), self.file)
            self.file.seek(0)
            return raft.restore(self.file, timeout=self.timeout)
        if self.phase == "failing_read":
            self.file.close()
        return raft.restore(meta, self.file, self.timeout)

    def check(self, outcome):
        winner = outcome.state.get("backup")
        is_replaced = any(
            later.tag == winner for later in outcome.restores[outcome.restores.index(self) + 1 :]
        )
        if not is_replaced:
            self.check_effect(winner == self.tag)


def check_view(text, outcome):
    """Assert that a serialized state is the old one, or that of a restore that was not refused."""
    allowed = ['"old"', *(f'"backup": "{each.tag}"' for each in outcome.restores if not each.is_refused)]
    assert any(part in text for part in allowed), f"a caller saw {text!r}"


class Backup(Operation):
    phases = ("free", "write")

    def prepare(self):
        self.file = BytesIO()

    def hold(self):
        if self.phase == "write":
            self.holds.before(self.file, "write")

    def call(self, raft):
        return raft.backup(self.file)

    def check(self, outcome):
        if self.has_succeeded:
            check_view(self.file.getvalue().decode("latin-1"), outcome)


class Snapshot(Operation):
    phases = ("store", "compact", "store_on_follower")

    def prepare(self):
        if self.phase == "store_on_follower":
            self.server = self.script.n2
            self.server.raft.read_index().result(5)

    def hold(self):
        point = "after snapshot" if self.phase == "compact" else "before snapshot"
        self.holds.at_disk_point(self.server, point, "-snap")

    def call(self, raft):
        return raft.snapshot()


class InstallSnapshot(Operation):
    """n3 returns after the leader has compacted the entries that it missed."""

    phases = ("receive", "compact", "load")

    def prepare(self):
        self.server = self.script.n3
        self.script.use_limits(Limits(recent_entries=1, chunk_entries=0))  # The cache must not keep them.
        self.script.crash(self.server)
        for value in "12":
            self.script.put("missed", value)
        self._index = self.script.n1.raft.snapshot().result(5).index

    def start(self):
        script, scheduler = self.script, self.script.scheduler
        if self.phase == "compact":
            self.holds.at_disk_point(self.server, "after snapshot", f"snapshot-{script.n1.address}")
        else:
            self.holds.threads("net-n3:*-snapshot" if self.phase == "receive" else "n3-fsm")
        script.restart(self.server)
        # The other operation may keep the leader from sending.
        scheduler.wait_until(lambda: self._is_receiving, script.now + 0.2)

    @property
    def is_pending(self):
        return self.server.is_serving and self.server.raft.applied_index < self._index

    @property
    def _is_receiving(self):
        thread = f"{self.server.address}-snapshot"
        return any(thread in task.name for task in self.script.scheduler.tasks())


# -- membership --


class MembershipChange(Operation):
    """A change to the server ``subject``."""

    kind = ApiCallKind.CHANGE

    def prepare(self):
        self.subject = self.choose_subject()
        self._is_redundant = self.is_applied(self.script.checker.members)

    def choose_subject(self):
        return self.script.n3

    def is_applied(self, members):
        raise NotImplementedError

    def hold(self):
        match self.phase:
            case "first_contact":
                self.holds.requests(lambda request: True, self.subject)
            case "catch_up":
                self.holds.requests(entries, self.subject)
            case "apply":
                self.holds.threads(f"{self.subject.id}-fsm")
            case "address_check":
                self.holds.threads("n1-look")
            case "quorum_probe":
                self.holds.threads("n1-beat-n2")
                self.holds.threads("n1-repl-n2")
            case "commit":
                self.holds.requests(entries, self.script.n2)
                self.holds.requests(entries, self.script.n3)

    def check(self, outcome):
        if not self._is_redundant:
            self.check_effect(self.is_applied(outcome.members))


class AddVoter(MembershipChange):
    phases = ("free", "first_contact", "catch_up", "apply", "commit")

    def choose_subject(self):
        return self.script.add_server()

    def call(self, raft):
        return raft.add_voter(self.subject.id, self.subject.address, timeout=self.timeout)

    def is_applied(self, members):
        return members.is_voter(self.subject.id)


class Promote(AddVoter):
    phases = ("first_contact",)

    def choose_subject(self):
        new = self.script.add_server()
        self.server.raft.add_nonvoter(new.id, new.address).result(5)
        return new


class AddNonvoter(AddVoter):
    phases = ("free", "first_contact", "commit")

    def call(self, raft):
        return raft.add_nonvoter(self.subject.id, self.subject.address, timeout=self.timeout)

    def is_applied(self, members):
        return members.find(self.subject.id) is not None


class Move(MembershipChange):
    phases = ("address_check", "commit")
    address = "n3:7001"

    def start(self):
        self.script.crash(self.subject)
        self.subject.address = self.address
        self.script.restart(self.subject)
        super().start()

    def call(self, raft):
        return raft.add_nonvoter(self.subject.id, self.address, timeout=self.timeout)

    def is_applied(self, members):
        return members.find(self.subject.id).address == self.address


class Demote(MembershipChange):
    phases = ("quorum_probe", "commit")

    def call(self, raft):
        return raft.demote_voter(self.subject.id, timeout=self.timeout)

    def is_applied(self, members):
        return not members.is_voter(self.subject.id)


class DemoteLeader(Demote):
    phases = ("commit",)

    def choose_subject(self):
        return self.server


class Remove(MembershipChange):
    phases = ("free", "quorum_probe", "commit")

    def call(self, raft):
        return raft.remove_server(self.subject.id, timeout=self.timeout)

    def is_applied(self, members):
        return members.find(self.subject.id) is None


class RemoveLeader(Remove):
    phases = ("quorum_probe", "commit")

    def choose_subject(self):
        return self.server


class ReplaceLeader(Operation):
    """n2 calls ``change_members`` to replace n1 with a new server."""

    phases = ("free", "catch_up", "transfer")

    def prepare(self):
        self.server, self.new = self.script.n2, self.script.add_server()
        self.voters = addresses(self.script.n2, self.script.n3, self.new)

    def hold(self):
        if self.phase == "catch_up":
            self._rule = self.holds.requests(entries, self.new)
        elif self.phase == "transfer":
            self._rule = self.holds.requests(timeout_now)

    def start(self):
        super().start()
        if self.phase != "free":  # Several steps come first, unless the other operation holds them back.
            self.script.scheduler.wait_until(lambda: self._rule.held, self.script.now + 0.4)

    def call(self, raft):
        return raft.change_members(self.voters, self.timeout or 30)

    def check(self, outcome):
        self.check_effect(addresses(*outcome.members.voters) == self.voters)
        assert not (self.is_refused and outcome.members.find(self.new.id)), (
            f"{self} denied a step that it took"
        )


# -- leadership and lifecycle --


class Transfer(Operation):
    phases = ("free", "catch_up", "timeout_now", "votes")
    kind = ApiCallKind.TRANSFER

    def hold(self):
        match self.phase:
            case "catch_up":
                self.holds.requests(entries, self.script.n2)
                self.server.raft.barrier()
            case "timeout_now":
                self.holds.requests(timeout_now)
            case "votes":
                self.holds.requests(votes)

    def call(self, raft):
        return raft.leadership_transfer("n2")


class ClaimByPriority(Operation):
    def prepare(self):
        self.script.n2.settings = {"leader_priority": 1, "leader_priority_delay": 0.01}
        self.script.restart(self.script.n2)
        self.holds.threads("-priority")
        self.script.run(0.25)

    def start(self):
        self.holds.release()


class Reload(Operation):
    def call(self, raft):
        raft.reload_config(replace(raft.reloadable_config(), snapshot_interval=0.1, snapshot_threshold=1))


class Shutdown(Operation):
    def call(self, raft):
        self.script.excuse_uncommitted_restore()
        return raft.shutdown()


class ShutdownWithSnapshot(Operation):
    """n1 stops as a ``Server`` does."""

    def call(self, raft):
        def stop():
            if not self.script.is_on_disk:
                RaftInternals(raft).take_last_snapshot(0.01)
            raft.shutdown()

        self.script.excuse_uncommitted_restore()
        self._earlier_restores = self.script.restore_indexes
        self.script.checker.stopping(self.server)
        self.script.scheduler.spawn("stop", stop, self.server.group)
        return raft._node.stopped_future

    def check(self, outcome):
        if len(outcome.members.voters) > 1:
            assert self.script.restore_indexes == self._earlier_restores, "a stopping leader replaced its log"


# -- entries and reads --


class Barrier(Operation):
    phases = ("commit", "apply")
    kind = ApiCallKind.BARRIER

    def hold(self):
        if self.phase == "commit":
            self.holds.requests(entries)
        else:
            self.holds.threads("n1-fsm")

    def call(self, raft):
        return raft.barrier(self.timeout)


class VerifyState(Operation):
    phases = ("announce", "commit", "digest")
    kind = ApiCallKind.VERIFY_STATE

    def hold(self):
        match self.phase:
            case "announce":
                self.holds.requests(lambda request: isinstance(request, AskRequest))
            case "commit":
                self.holds.requests(entries)
            case "digest":
                self.holds.threads("n[12]-digest")

    def call(self, raft):
        return raft.verify_state(self.timeout or 5)


class RaiseVersion(Operation):
    phases = ("commit",)

    def hold(self):
        self.holds.requests(entries)

    def call(self, raft):
        if not isinstance(self.server.fsm, Sessions):
            return None
        return raft.apply_log(Log(extensions=raise_version(3)), self.timeout)

    def check(self, outcome):
        if self.has_succeeded:
            assert self.script.leader().fsm.cluster_version >= 3


class Write(Operation):
    phases = ("free", "commit")

    def hold(self):
        if self.phase == "forward":
            self.holds.requests(forwards)
        elif self.phase == "commit":
            self.holds.requests(entries)

    @property
    def command(self):
        return encode_command(self.tag, ("append", "x"))

    def call(self, raft):
        return raft.apply(self.command, self.timeout, forward=self.server is not self.script.n1)

    def check(self, outcome):
        copies = sum(log.data == self.command for log in self.script.checker.committed)
        assert copies <= 1, f"{self} was committed {copies} times"
        self.check_effect(copies == 1)
        if self.has_succeeded and self.future.index > max(self.script.restore_indexes, default=0):
            assert outcome.state.get(self.tag) == "x", f"an earlier restore undid {self}"


class FollowerWrite(Write):
    phases = ("free", "forward", "commit")

    def prepare(self):
        self.server = self.script.n2


class Read(Operation):
    phases = ("free", "confirm")
    kind = ApiCallKind.READ_STATE

    def hold(self):
        if self.phase == "confirm":
            self.holds.requests(appends)

    def call(self, raft):
        self._follows_restore = any(index < self.script.commit_index for index in self.script.restore_indexes)
        return raft.read(lambda: state_of(self.server), self.timeout)

    def check(self, outcome):
        if not self.has_succeeded:
            return
        seen = self.future.result()
        check_view(json.dumps(seen), outcome)
        if "backup" in outcome.state:
            assert "backup" in seen or not self._follows_restore, f"{self} is stale"
        else:
            assert "backup" not in seen, f"{self} saw a restore that was never committed"


class FollowerRead(Read):
    phases = ("free",)

    def prepare(self):
        self.server = self.script.n2


def _descendants(base):
    for child in base.__subclasses__():
        yield child
        yield from _descendants(child)


PHASES = {
    f"{operation.__name__}.{phase}": (operation, phase)
    for operation in _descendants(Operation)
    if operation is not MembershipChange
    for phase in operation.phases
}
"""Every operation in every phase, by a name such as "Restore.confirm"."""


def prepare(script, name, tag, timeout=None):
    operation, phase = PHASES[name]
    return operation(script, phase, tag, timeout)
