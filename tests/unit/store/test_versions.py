"""The cluster version in the log, in snapshots and in backups, and the behavior that version 2 adds."""

import io
import random

import pytest

from pyraft import FSM, CommandFailedError, ConflictError, Log, Sessions, StateFullError, Store
from pyraft.store import commands
from pyraft.store._retries.session_table import SessionTable
from pyraft.store._sessions import snapshot as session_snapshot
from pyraft.store.extensions import do, end_session, open_session, set_limit
from pyraft.store.versions import MAX_VERSION, NewerFormatError, raise_version
from tests.support.sessions import Cluster, make_ledger, make_store
from tests.unit.store.logs import state_of


def at_version(version, make=make_store):
    cluster = Cluster(make())
    cluster.ask(raise_version(version))
    return cluster


def put_with_ttl(cluster, *keys):
    return cluster.ask(do(ttl=86_400), commands.write(dict.fromkeys(keys, b"1"), bound=True))


@pytest.mark.parametrize("make", [make_store, make_ledger])
def test_version_survives_a_snapshot_and_never_decreases(make):
    cluster = at_version(2, make)
    cluster.ask(raise_version(1))
    copy = make()
    assert copy.cluster_version == 1

    copy.restore(io.BytesIO(state_of(cluster.fsm)))

    assert copy.cluster_version == 2
    assert state_of(copy) == state_of(cluster.fsm)


def test_snapshot_with_a_newer_version_is_rejected_with_advice():
    newer = Sessions(Store())
    newer._table = SessionTable(version=MAX_VERSION + 1)
    with pytest.raises(NewerFormatError, match=f"cluster version {MAX_VERSION + 1}.*Upgrade this server"):
        make_store().restore(io.BytesIO(state_of(newer)))


def test_custom_snapshot_may_start_with_the_upgrade_notice():
    state = b"upgrade-pyraft\n" + state_of(at_version(2).fsm)
    table, rest = session_snapshot.read(io.BytesIO(state), is_store=False)
    assert (table.version, rest.read()) == (1, state)


@pytest.mark.parametrize("make", [make_store, make_ledger])
@pytest.mark.parametrize(("of_backup", "of_cluster"), [(1, 2), (2, 1), (1, 1), (2, 2)])
def test_restored_backup_takes_the_version_of_the_cluster(make, of_backup, of_cluster):
    leader = at_version(of_cluster, make).fsm

    is_rewritten = leader.restore_backup(io.BytesIO(state_of(at_version(of_backup, make).fsm)), 10)

    assert is_rewritten == (of_backup != of_cluster)
    assert state_of(leader) == state_of(at_version(of_cluster, make).fsm)


def test_overwritten_ttls_count_until_the_entry_that_raises_the_version():
    cluster = at_version(1)
    cluster.ask(set_limit("sessions", 2))
    for _ in range(20):
        last = put_with_ttl(cluster, "a")
    with pytest.raises(StateFullError):
        put_with_ttl(cluster, "a")

    cluster.ask(raise_version(2))

    assert list(cluster.fsm.open) == [last]
    for _ in range(200):
        last = put_with_ttl(cluster, "a")
    assert list(cluster.fsm.open) == [last]


def test_ttl_ends_with_its_last_key_but_not_while_it_holds_a_lock():
    cluster = at_version(2)
    client = cluster.ask(open_session(10))
    cluster.ask(do(client, 1, 1), commands.write({"mine": b"1"}, bound=True))
    lock = cluster.ask(do(ttl=5), commands.acquire("lock", 1))[0]
    both = put_with_ttl(cluster, "a", "b")
    cluster.ask(do(ttl=5), commands.add("owns-nothing"))
    cluster.ask(do(), commands.write(deletes=["a", "mine"]))
    assert list(cluster.fsm.open) == [client, lock, both]

    cluster.ask(do(), commands.write({"b": b"permanent"}))

    assert list(cluster.fsm.open) == [client, lock]


def test_subclass_that_handles_session_ends_keeps_its_sessions():
    class Custom(Store):
        def session_ended(self, session, log):
            super().session_ended(session, log)

    cluster = at_version(2, lambda: Sessions(Custom()))
    sessions = [put_with_ttl(cluster, "a") for _ in range(2)]
    assert list(cluster.fsm.open) == sessions


def test_replace_is_an_unknown_command_before_version_2_and_keeps_the_ttl_afterward():
    cluster = at_version(1)
    revision = put_with_ttl(cluster, "a")
    command = commands.replace("a", b"2", revision)
    assert commands.required_version(command) == 2
    with pytest.raises(CommandFailedError, match="BadCommand"):
        cluster.ask(do(), command)

    cluster.ask(raise_version(2))
    cluster.ask(do(), command)

    assert cluster.fsm.fsm.get("a").value == b"2"
    with pytest.raises(ConflictError):
        cluster.ask(do(), command)
    cluster.ask(end_session(revision, cluster.term))
    assert cluster.fsm.fsm.get("a") is None


@pytest.mark.parametrize("seed", range(10))
def test_results_and_state_do_not_depend_on_batches_or_snapshots(seed):
    rng = random.Random(seed)
    logs = []
    for index in range(1, 300):
        key, earlier = rng.choice("abc"), max(1, index - rng.randint(1, 4))
        extension, data = rng.choice(
            [
                (do(ttl=5), commands.write({key: b"1"}, bound=True)),
                (do(), commands.write({key: b"2"})),
                (do(), commands.write(deletes=[key])),
                (do(), commands.replace(key, b"3", earlier)),
                (do(earlier, 1, 0), commands.add("n")),
                (end_session(earlier, 1), b""),
            ]
        )
        logs.append(Log(index, 1, data=data, extensions=raise_version(2) if index == 50 else extension))
    single, batched, results = make_store(), make_store(), []
    while len(results) < len(logs):
        results += batched.apply_batch(logs[len(results) : len(results) + rng.randint(1, 20)])
        state, batched = state_of(batched), make_store()
        batched.restore(io.BytesIO(state))

    assert [single.apply(log) for log in logs] == results
    assert state_of(single) == state_of(batched)


@pytest.mark.parametrize("value", [b"41\n", b" 41", b"41\r\n"])
def test_adding_to_a_number_with_whitespace_names_the_whitespace(value):
    cluster = at_version(1)
    cluster.ask(do(), commands.write({"builds": value}))
    with pytest.raises(CommandFailedError, match="without spaces or a trailing newline"):
        cluster.ask(do(), commands.add("builds"))


class Wrapper(FSM):
    """An application's state machine that delegates to a ``Store``."""

    def __init__(self):
        self.store = Store()

    def apply(self, log):
        return self.store.apply(log)

    def snapshot(self):
        return self.store.snapshot()

    def restore(self, source):
        self.store.restore(source)


def test_state_machine_that_contains_a_store_can_restore_its_snapshot_at_version_2():
    fsm, copy = Sessions(Wrapper()), Sessions(Wrapper())
    fsm.apply(Log(1, 1, extensions=raise_version(2)))
    fsm.apply(Log(2, 1, data=commands.write({"a": b"1"})))
    copy.restore(io.BytesIO(state_of(fsm)))
    assert (copy.cluster_version, copy.fsm.store.get("a").value) == (2, b"1")


def test_store_inside_another_state_machine_does_not_accumulate_emptied_sessions():
    fsm = Sessions(Wrapper())
    for index in range(1, 100):
        fsm.apply(Log(index, 1, data=commands.write({"a": b"1"}, bound=True), extensions=do(ttl=1)))
    assert not fsm.fsm.store._table.emptied_sessions
