"""Releases without a class version: which calls the manifest allows, and what the members report."""

from contextlib import contextmanager
from copy import copy
from dataclasses import field, make_dataclass, replace
from datetime import time
from enum import Enum, Flag, FlagBoundary
from io import BytesIO
from ipaddress import IPv4Address
from unittest.mock import Mock
from zoneinfo import ZoneInfo

import pytest

from pyraft import (
    CommandFailedError,
    ConfigError,
    Configuration,
    NotAppliedError,
    Replicated,
    Sessions,
    command,
    query,
)
from pyraft.log import Log
from pyraft.raft import RaftInternals
from pyraft.snapshots import SnapshotMeta
from pyraft.store import TypeCodec, encode_call, extensions, read_answer
from pyraft.store._duties.manifests import Manifests
from pyraft.store._duties.migrations import Migrations
from pyraft.store._sessions.dispatch import call_in, class_versions, differences
from pyraft.store.domain import fit
from pyraft.store.domain.machine import manifest_of
from pyraft.store.domain.replicated import UpdateNeededError
from tests.support.deployments import Deployment
from tests.support.edits import with_same_effect
from tests.support.gateways import followers
from tests.support.simulated import QUICK

Color, Mode = Enum("Color", "RED BLUE"), Flag("Mode", "READ WRITE")
Item = make_dataclass("Item", ["id", ("color", Color, field(default=Color.BLUE))], frozen=True)
Tag = make_dataclass("Tag", ["text"])
OldItem = make_dataclass("Item", ["id"], frozen=True)


class Old(Replicated, types=[Enum("Color", "RED"), Flag("Mode", "READ"), OldItem]):
    def __init__(self):
        self.count = 0

    @command
    def add(self, item):
        self.count += 1
        return self.count

    @command
    def reset(self):
        self.count = 0


@with_same_effect
class New(Replicated, types=[Color, Mode, Item, Tag, TypeCodec(IPv4Address, str, IPv4Address)]):
    def __init__(self):
        self.count = 0

    @command
    def add(self, item, color=Color.BLUE):
        self.count += 1
        return self.count

    @command
    def reset(self):
        self.count = 0

    @command
    def bump(self):
        return self.add(None)


class WithoutReset(Old):
    reset = None


USES = {
    "command": (New.bump,),
    "parameter": (New.add, 1, Color.RED),
    "type": (New.add, [{"key": Tag("a")}]),
    "field": (New.add, Item(1, Color.RED)),
    "member": (New.add, (Color.BLUE,)),
    "member in a key": (New.add, {Color.BLUE: 1}),
    "flag": (New.add, Mode.READ | Mode.WRITE),
    "codec": (New.add, {IPv4Address("192.0.2.1")}),
}
ROUTES = {
    "session": lambda sim, *call: sim.call(*call),
    "gateway": lambda sim, *call: sim.wait(sim.gateway(followers(sim)[0]).apply(encode_call(*call))),
    "apply": lambda sim, *call: sim.wait(sim.cluster.leader().raft.apply(encode_call(*call))),
    "forward": lambda sim, *call: sim.wait(followers(sim)[0].raft.apply(encode_call(*call), forward=True)),
}


@contextmanager
def deployed(first, *later):
    """Yield a cluster that began with ``first``, in which n1, n2 and so on now run the ``later`` classes."""
    sim = Deployment(code=first)
    with sim.cluster as cluster:
        cluster.leader()
        cluster.run(1)
        sim.open_all()
        sim.session, sim.servers = sim.open_session(600), list(cluster.servers.values())
        for server, code in zip(sim.servers, later, strict=False):
            sim.upgrade(server, code)
        yield sim


def lead(sim, server):
    if sim.cluster.leader() is not server:
        sim.wait(sim.cluster.leader().raft.leadership_transfer(server.id))
    sim.cluster.run(0.5)


def kind_of(send, sim, *call):
    with pytest.raises(CommandFailedError) as failed:
        send(sim, *call)
    return failed.value.kind, isinstance(failed.value, ConfigError)


def problems(sim):
    sim.cluster.run(0.5)
    assert [server.raft.failure for server in sim.servers] == [None] * 3
    return ["".join(server.raft.status().problems) for server in sim.servers]


@pytest.mark.parametrize("send", ROUTES.values(), ids=ROUTES)
def test_what_is_new_waits_for_the_last_member_whoever_leads(send):
    with deployed(Old, New, New) as sim:
        for leader in sim.servers[1:]:
            lead(sim, leader)
            for name, call in USES.items():
                assert kind_of(send, sim, *call) == ("ClassVersionTooLow", False), name
        sim.upgrade(sim.servers[2], New)

        assert [send(sim, *call) for call in USES.values()] == list(range(1, len(USES) + 1))
        assert problems(sim) == [""] * 3
        sim.assert_members_agree()


@pytest.mark.parametrize("send", ROUTES.values(), ids=ROUTES)
def test_defaults_are_no_use_so_the_old_release_can_return(send):
    with deployed(Old, New) as sim:
        lead(sim, sim.servers[1])
        values = [Item(1), Mode.READ, Mode(0), time(1, tzinfo=ZoneInfo("Europe/Paris"))]
        assert send(sim, New.add, values) == 1
        for server in sim.servers[1:]:
            sim.upgrade(server, New)
        assert (send(sim, New.add, Item(2)), send(sim, Old.add, OldItem(3))) == (2, 3)
        for server in sim.servers:
            sim.upgrade(server, Old)

        assert send(sim, New.add, Item(4)) == 4
        assert problems(sim) == [""] * 3


def release_with_flags(names, boundary):
    mode = Flag("Mode", names, boundary=boundary)

    class Modes(Replicated, types=[mode]):
        @command
        def can_read(self, mode):
            return bool(mode.value & 1)

    return Modes, mode


def test_release_that_drops_a_removed_flag_still_replays_it():
    old, mode = release_with_flags("READ WRITE", FlagBoundary.CONFORM)
    new, _ = release_with_flags("READ", FlagBoundary.CONFORM)
    with deployed(old) as sim:
        assert sim.call(old.can_read, mode(3))
        for server in sim.servers:
            sim.upgrade(server, new)

        assert sim.call(old.can_read, mode.READ)
        assert problems(sim) == [""] * 3


@pytest.mark.parametrize("boundary", FlagBoundary)
def test_new_flag_waits_unless_the_old_release_keeps_unknown_bits(boundary):
    old, _ = release_with_flags("READ", boundary)
    new, mode = release_with_flags("READ WRITE", boundary)
    send = ROUTES["apply"]
    with deployed(old, new, new) as sim:
        lead(sim, sim.servers[1])
        assert send(sim, new.can_read, mode.READ)
        if boundary is not FlagBoundary.KEEP:
            assert kind_of(send, sim, new.can_read, mode(3)) == ("ClassVersionTooLow", False)
            sim.upgrade(sim.servers[2], new)

        assert send(sim, new.can_read, mode(3))
        assert problems(sim) == [""] * 3


def test_new_time_zone_does_not_load_the_earlier_ones_again(monkeypatch):
    with deployed(Old) as sim:
        sim.call(Old.add, time(1, tzinfo=ZoneInfo("Europe/Paris")))
        decoded, can_decode = [], fit._can_decode
        monkeypatch.setattr(fit, "_can_decode", lambda *args: decoded.append(args[1]) or can_decode(*args))
        sim.call(Old.add, time(1, tzinfo=ZoneInfo("Asia/Tokyo")))

    assert "Paris" not in str(decoded)


def test_entry_outside_the_manifest_is_rejected_by_members_that_could_run_it():
    with deployed(Old, New, New) as sim:
        applied = RaftInternals(sim.cluster.leader().raft).apply(encode_call(New.bump), extensions.do())

        with pytest.raises(CommandFailedError, match="ClassVersionTooLow"):
            read_answer(sim.wait(applied))
        assert problems(sim) == [""] * 3
        assert [server.fsm.fsm.count for server in sim.servers] == [0] * 3


def test_direct_calls_and_barriers_keep_their_order_behind_a_new_command():
    with deployed(Old, New, New, New) as sim:
        raft = sim.cluster.leader().raft
        calls = [raft.apply(encode_call(*call)) for call in [(Old.add, 1), *USES.values(), (Old.add, 1)]]
        sim.wait(raft.barrier())

        assert sim.cluster.leader().fsm.fsm.count == len(calls)
        assert [sim.wait(call) for call in calls] == list(range(1, len(calls) + 1))


def test_member_that_is_down_delays_no_command_and_never_rejects_it_alone():
    with deployed(Old, New, New) as sim:
        sim.cluster.crash(sim.servers[2])
        sim.cluster.run(2)
        assert sim.call(New.bump) == 1
        old = Sessions(Old())
        old.restore(BytesIO(snapshot_of(sim)))

    assert [each.name for each in differences(old)] == ["lacks:bump"]
    with pytest.raises(UpdateNeededError):
        old.apply(Log(99, data=encode_call(New.bump), extensions=extensions.do()))


def snapshot_of(sim):
    sink = BytesIO()
    sim.cluster.leader().fsm.snapshot().persist(sink)
    return sink.getvalue()


def test_removed_command_is_reported_and_retired_before_it_can_stop_a_quorum():
    with deployed(Old, WithoutReset) as sim:
        assert ["'reset'" in text for text in problems(sim)] == [True, False, False]
        sim.upgrade(sim.servers[1], WithoutReset)
        lead(sim, sim.servers[2])
        for send in ROUTES.values():
            assert kind_of(send, sim, Old.reset) == ("ClassVersionTooOld", True)
        for server in sim.servers[:2]:
            sim.upgrade(server, Old)

        assert sim.call(Old.reset) is None
        assert problems(sim) == [""] * 3


@pytest.mark.parametrize("route", ["session", "gateway", "apply"])
def test_member_without_a_parameter_accepts_its_default(route):
    class Wider(Old):
        @command
        def add(self, item, urgent=False):
            return urgent

    @with_same_effect
    class Narrower(Old):
        @command
        def add(self, item):
            return False

    with deployed(Wider, Narrower) as sim:
        lead(sim, sim.servers[0])

        assert ROUTES[route](sim, Wider.add, 1, False) is False
        sim.assert_members_agree()


def test_inserted_parameter_is_reported_and_a_renamed_one_is_not():
    @with_same_effect
    class Inserted(Old):
        @command
        def add(self, urgent=False, item=None): ...

    class Renamed(Old):
        @command
        def add(self, thing):
            self.count += 1
            return self.count

    with deployed(Old, Inserted, Renamed) as sim:
        assert ["parameter 'item'" in text for text in problems(sim)] == [True, False, False]


def test_undeclared_edit_is_refused_even_after_all_members_have_run_a_declared_one():
    class Edited(Old):
        @command
        def add(self, item): ...

    with deployed(Old, New, New, New) as sim:
        sim.cluster.run(6)
        assert problems(sim) == [""] * 3 and differences(sim.servers[0].fsm) == []
        snapshot = snapshot_of(sim)

    Sessions(Old()).restore(BytesIO(snapshot))
    with pytest.raises(UpdateNeededError, match=r"source of 'add' has changed.*__same_effect__"):
        Sessions(Edited()).restore(BytesIO(snapshot))


def with_attributes(**attributes):
    class Edited(Replicated):
        def __init__(self):
            for name, value in attributes.items():
                setattr(self, name, copy(value))

        @command
        def append(self, name, item):
            getattr(self, name).append(item)

        @command
        def assign(self, name, value):
            setattr(self, name, value)

    return Edited


def test_only_an_attribute_that_replaces_one_with_data_keeps_a_state_from_loading():
    with deployed(with_attributes(orders=[], drafts=[])) as sim:
        sim.call(with_attributes().append, "orders", 5)
        both = snapshot_of(sim)
        for server in sim.servers:
            sim.wait(server.raft.snapshot())
            sim.upgrade(server, with_attributes(drafts=[]))
        assert all("'orders'" in text for text in problems(sim))
        dropped = snapshot_of(sim)
        for server in sim.servers:  # The action that the message names.
            sim.upgrade(server, type("Dismissed", (with_attributes(drafts=[]),), {"orders": None}))
        assert problems(sim) == [""] * 3

    with pytest.raises(UpdateNeededError, match="hides stored data: 'orders'"):
        Sessions(with_attributes(purchases=[], drafts=[])()).restore(BytesIO(both))
    Sessions(with_attributes(orders=[], sketches=[])()).restore(BytesIO(both))
    Sessions(with_attributes(purchases=[], drafts=[])()).restore(BytesIO(dropped))


def test_direct_call_does_not_migrate_past_a_member_with_the_old_class():
    class Second(Old, version=2, previous=Old):
        def migrate(self, old): ...

    with deployed(Old, Second, Second) as sim:
        for send in ROUTES.values():
            assert kind_of(send, sim, Second.add, 1) == ("ClassVersionTooLow", False)
        sim.upgrade(sim.servers[2], Second)

        assert ROUTES["forward"](sim, Second.add, 1) == 1
        assert problems(sim) == [""] * 3
        assert class_versions(sim.servers[0].fsm) == (2, 2)


def test_failed_migration_is_no_problem_once_a_restore_has_brought_its_version():
    class Second(Old, version=2, previous=Old):
        def migrate(self, old):
            assert not old.count

    migrated = Second()
    migrated.apply(Log(1, data=encode_call(Second.reset)))
    state = migrated.snapshot()
    with deployed(Old, Second, Second, Second) as sim:
        sim.call(Old.add, 1)
        kind_of(ROUTES["gateway"], sim, Second.reset)
        assert "cannot migrate" in "".join(problems(sim))
        meta = SnapshotMeta("migrated", 1, 1, Configuration(), 0, len(state))
        sim.wait(sim.cluster.leader().raft.restore(meta, BytesIO(state)))

        assert problems(sim) == [""] * 3


def test_migration_without_a_version_is_refused_unless_a_subclass_states_one():
    class Forgotten(Old):
        def migrate(self, old): ...

    class Stated(Forgotten, version=2, previous=Old): ...

    with deployed(Old, Stated) as sim:
        assert problems(sim) == [""] * 3
        snapshot = snapshot_of(sim)

    with pytest.raises(UpdateNeededError, match=r"source of 'migrate\(\)' has changed"):
        Sessions(forgotten := Forgotten()).restore(BytesIO(snapshot))
    assert any("version=2" in each.text for each in differences(forgotten))


def test_burst_behind_a_new_command_waits_for_space_as_usual(monkeypatch):
    monkeypatch.setattr("tests.support.deployments.QUICK", replace(QUICK, max_proposals=4))
    with deployed(Old, New, New, New) as sim:
        calls = [sim.cluster.leader().raft.apply(encode_call(New.bump)) for _ in range(40)]

        assert [sim.wait(call) for call in calls] == list(range(1, 41))


@pytest.mark.parametrize("send", ROUTES.values(), ids=ROUTES)
def test_compatible_call_works_before_the_migration(send):
    class Second(Old, version=2, previous=Old, compatible_with=1):
        def migrate(self, old): ...

    with deployed(Old, Second, Second) as sim:
        assert send(sim, Second.add, 1) == 1
        assert problems(sim) == [""] * 3


def test_attribute_that_only_overridden_methods_use_counts_as_renamed():
    class Renamed(Old):
        def __init__(self):
            self.total = 0

        @command
        def reset(self):
            self.total = 0

    with deployed(Old) as sim:
        sim.call(Old.add, 1)
        with pytest.raises(UpdateNeededError, match="hides stored data: 'count'"):
            Sessions(Renamed()).restore(BytesIO(snapshot_of(sim)))
        without_manifest = sim.cluster.leader().fsm.fsm.snapshot()

    with pytest.raises(UpdateNeededError, match="hides stored data: 'count'"):
        Sessions(Renamed()).restore(BytesIO(without_manifest))


def test_rollback_of_a_single_member_is_no_divergence():
    first = with_attributes(orders=[])
    with deployed(first, with_attributes(orders=[], limit=10)) as sim:
        sim.cluster.run(1)
        sim.wait(sim.servers[0].raft.snapshot())
        sim.upgrade(sim.servers[0], first)

        verification = sim.wait(sim.cluster.leader().raft.verify_state(timeout=10))
        assert (verification.divergence, len(verification.digests)) == (None, 3)
        assert problems(sim) == [""] * 3


def test_type_that_a_release_changes_is_a_problem_and_one_that_a_command_changes_is_not():
    first = with_attributes(orders=[], owner=None)
    with deployed(first) as sim:
        sim.call(first.assign, "owner", "ann")
        sim.call(first.assign, "vat", 19)
        later = [
            with_attributes(orders={}, owner=None),
            with_attributes(orders=[], owner=None, notes=[]),
            first,
        ]
        for server, code in zip(sim.servers, later, strict=True):
            sim.wait(server.raft.snapshot())
            sim.upgrade(server, code)

        assert [bool(text) for text in problems(sim)] == [True, False, False]
        assert [len(differences(server.fsm)) for server in sim.servers] == [1, 0, 0]


def with_report(name, *fields):
    report = make_dataclass(name, fields)

    class Reporting(Old):
        @query
        def summary(self) -> report: ...

    return Reporting, report


@pytest.mark.parametrize("name", ["Report", "Summary"])
@pytest.mark.parametrize("is_from_0_5", [False, True])
def test_type_of_a_query_may_change(name, is_from_0_5, monkeypatch):
    if is_from_0_5:
        monkeypatch.setattr("pyraft.store.domain.schema.Schema.query_types", set())
        monkeypatch.setattr(
            "pyraft.store.domain.manifest_checks.class_facts", lambda schema, _: schema.sources
        )
    with deployed(with_report("Report", "count")[0]) as sim:
        monkeypatch.undo()
        sim.cluster.run(6)
        for server in sim.servers:
            sim.upgrade(server, with_report(name, "count", "total")[0])
            assert problems(sim) == [""] * 3

        assert differences(sim.servers[0].fsm) == []


def test_type_of_a_query_is_binding_once_a_command_has_received_it():
    code, report = with_report("Report", "count")
    with deployed(code) as sim:
        sim.call(code.add, report(1))
        sim.cluster.run(0.5)
        sim.wait(sim.servers[0].raft.snapshot())
        sim.upgrade(sim.servers[0], with_report("Report", "count", "total")[0])

        assert "lacks the type Report" in problems(sim)[0]


def with_migration(compatible_with=2):
    """Return a class with ``Tag``, a version whose ``migrate`` alone names it, and that version without either."""

    class Tagged(Old, types=[Tag]): ...

    class Migrating(Old, version=2, previous=Tagged, compatible_with=compatible_with):
        def migrate(self, old):
            assert not isinstance(old.count, Tag)

    class Migrated(Old, version=2, previous=None): ...

    return Tagged, Migrating, Migrated


def upgrade_from_snapshot(sim, server, code):
    sim.cluster.run(0.5)
    sim.wait(server.raft.snapshot())
    sim.upgrade(server, code)


@pytest.mark.nightly
@pytest.mark.parametrize("origin", ["current", "compatible", "0.6", "0.6 throughout"])
def test_type_of_a_migration_may_be_removed_with_it(origin, monkeypatch):
    first, migrating, migrated = with_migration(1 if origin == "compatible" else 2)
    if "0.6" in origin:
        monkeypatch.setattr(migrating.__pyraft_schema__, "query_types", set())
        monkeypatch.setattr(fit, "_OMITS_OLD_TYPES", fit._OMITS_QUERY_TYPES)
    with deployed(first, *[migrating] * 3) as sim:
        sim.call(migrating.add, 1)
        if origin == "0.6":
            monkeypatch.undo()
            sim.cluster.run(6)
        for server in sim.servers:
            upgrade_from_snapshot(sim, server, migrated)
            assert origin == "0.6 throughout" or problems(sim) == [""] * 3
            assert origin != "current" or differences(server.fsm) == []
        monkeypatch.undo()
        sim.upgrade(sim.servers[0], migrated)

        assert differences(sim.servers[0].fsm) == []


@pytest.mark.parametrize("send", ROUTES.values(), ids=ROUTES)
def test_type_of_a_migration_is_binding_once_a_command_has_received_it(send):
    first, migrating, migrated = with_migration()
    with deployed(first, *[migrating] * 3) as sim:
        send(sim, migrating.add, Tag("a"))
        upgrade_from_snapshot(sim, sim.servers[0], migrated)

        assert "lacks the field Tag.text" in problems(sim)[0]


@pytest.mark.parametrize("compatible_with", [1, 2])
def test_prepared_manifest_keeps_the_types_of_calls_that_may_be_waiting(compatible_with):
    first, migrating, _ = with_migration(compatible_with)
    with deployed(first, *[migrating] * 3) as sim:
        manifests, owner = sim.gateway().versions.manifests, sim.cluster.leader().fsm.fsm
        if compatible_with == 2:
            sim.wait(manifests.update(2, [call_in(owner, encode_call(migrating.add, Tag("a")))]))
        sim.wait(manifests.update(2))

        assert ("record", "Tag", "text") in manifest_of(owner, 2).active


def test_method_that_is_merely_named_migrate_is_no_problem():
    class Unchanged(Old):
        def migrate(self, old): ...

    class Uncalled(Old):
        def migrate(self, user): ...

    class Called(Unchanged):
        @command
        def move(self, user):
            self.migrate(user)

    for releases in [(Unchanged, Unchanged), (Old, Uncalled, Called)]:
        with deployed(*releases) as sim:
            assert problems(sim) == [""] * 3


def test_rollback_from_an_unused_attribute_is_no_problem():
    with deployed(with_attributes(orders=[5], notes={})) as sim:
        sim.wait(sim.servers[0].raft.snapshot())
        sim.upgrade(sim.servers[0], with_attributes(orders=[5]))

        assert problems(sim) == [""] * 3
        assert [each.name for each in differences(sim.servers[0].fsm)] == ["notes"]
        for server in sim.servers[1:]:  # They replay the log, so they lack the attribute.
            sim.upgrade(server, sim.code)
        assert not sim.wait(sim.cluster.leader().raft.verify_state(timeout=10)).divergence


def test_replay_into_a_renamed_attribute_is_saved_only_once_all_members_have_it():
    renamed = with_attributes(purchases=[5])
    with deployed(with_attributes(orders=[5]), renamed) as sim:
        with pytest.raises(ConfigError, match="replaced the attribute 'orders'"):
            sim.servers[0].fsm.snapshot()
        for server in sim.servers[1:]:
            sim.upgrade(server, renamed)

        assert problems(sim) == [""] * 3
        assert b"purchases" in snapshot_of(sim)


@pytest.mark.parametrize(("timeout", "is_migrating"), [(0, False), (1, False), (7, False), (1, True)])
def test_forwarded_call_times_out_during_the_check_and_is_never_applied(timeout, is_migrating, monkeypatch):
    pauses, poll = [], Migrations.poll
    monkeypatch.setattr(Migrations, "poll", lambda self: poll(self) or any(pauses))
    with deployed(Old, New, New, New) as sim:
        pauses.append(is_migrating)
        server = followers(sim)[0]
        sim.cluster.partition([server])
        first, *expired, last = (
            server.raft.apply(encode_call(*call), limit, forward=True)
            for call, limit in [
                ([New.bump], 60),
                ([New.bump], timeout),
                ([Old.add, 1], timeout),
                ([New.bump], 60),
            ]
        )
        sim.cluster.run(timeout + 0.3)

        assert all(call.done() and isinstance(call.exception(), NotAppliedError) for call in expired)
        pauses.clear()
        sim.cluster.heal()
        assert (sim.wait(first), sim.wait(last)) == (1, 2)


def test_time_in_the_check_counts_toward_the_timeout_of_a_forwarded_call():
    with deployed(Old, New, New, New) as sim:
        server = followers(sim)[0]
        sim.cluster.partition([server])
        server.raft.apply(encode_call(New.bump), 1, forward=True)
        behind = server.raft.apply(encode_call(Old.add, 1), 8, forward=True)
        sim.cluster.run(7.7)
        assert not behind.done()
        sim.cluster.run(0.6)

        assert behind.done()
        assert isinstance(behind.exception(), NotAppliedError)


class Keeping(New, version=2, previous=New, compatible_with=1):
    def migrate(self, old): ...


@contextmanager
def new_and_held(has_manifest):
    """Yield a new cluster that holds its migration. The first attempts to record a manifest may have failed."""
    with pytest.MonkeyPatch.context() as patch:
        if not has_manifest:
            patch.setattr(Manifests, "_ask", Mock(side_effect=NotAppliedError("no quorum")))
        with deployed(Keeping) as sim:
            patch.undo()
            for server in sim.servers:
                sim.gateway(server).versions.holds_migrations = True
            assert (manifest_of(sim.cluster.leader().fsm.fsm) is not None) == has_manifest
            yield sim


@pytest.mark.parametrize(("has_manifest", "route"), [(True, "session"), (True, "apply"), (False, "session")])
def test_new_cluster_that_holds_its_migration_refuses_a_field_until_an_old_caller_sets_it(
    has_manifest, route
):
    with new_and_held(has_manifest) as sim:
        red = Item(1, Color.RED)
        for send in ROUTES[route], ROUTES["session"]:
            assert kind_of(send, sim, Keeping.add, red)[0] == "ClassVersionTooLow"
        assert [sim.call(Keeping.add, Item(1)), sim.call(New.add, red), sim.call(Keeping.add, red)] == [
            1,
            2,
            3,
        ]


def test_compatible_call_records_the_first_manifest_instead_of_failing():
    with new_and_held(has_manifest=False) as sim:
        assert sim.call(Keeping.add, Item(1)) == 1
