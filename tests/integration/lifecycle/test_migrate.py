"""``Raft.migrate`` on real members, and the releases that must stop afterward."""

from contextlib import ExitStack

import pytest

from pyraft import (
    FSM,
    CommandFailedError,
    ConfigError,
    FSMFailedError,
    Raft,
    ReadTimeoutError,
    Sessions,
    SnapshotFailedError,
    VersionedFSM,
    dispatch,
)
from pyraft.raft import RaftInternals
from pyraft.testing import local_cluster
from pyraft.testing.sim_kv import OnDiskKvFsm
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.banks import Bank, SecondBank
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Recorder, config, elect, eventually
from tests.support.prices import Cents, Euros, SqlCents, SqlEuros

pytestmark = pytest.mark.quick

WRAPPERS = pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions], ids=["alone", "with sessions"])


class OwnSwitch(Recorder, VersionedFSM):
    code_version = 2


class OnDisk(OnDiskKvFsm, VersionedFSM, version=2): ...


class Wrapper(FSM):
    def __init__(self):
        self.inner = SecondBank()

    def apply(self, log):
        return self.inner.apply(log)

    def snapshot(self):
        return self.inner.snapshot()

    def restore(self, source):
        self.inner.restore(source)


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a member for each state machine, on the directories of the previous call."""
    with ExitStack() as stack:

        def start(*fsms, **changes):
            stack.close()
            network, names = InmemNetwork(), [f"n{number + 1}" for number in range(len(fsms))]
            settings = config(**changes) if len(fsms) > 1 else config(SINGLE_SERVER_TIMEOUT)
            rafts = []
            for name, fsm in zip(names, fsms, strict=True):
                options = {"bootstrap": dict(zip(names, names, strict=True)), "config": settings}
                raft = Raft.open(
                    tmp_path / name, id=name, fsm=fsm, transport=InmemTransport(network, name), **options
                )
                stack.callback(lambda raft=raft: raft.shutdown().exception())
                raft.start()
                rafts.append(raft)
            return rafts

        yield start


def pay(raft):
    return raft.apply(dispatch.encode(None, Bank.pay, "ann"), WAIT_TIMEOUT, forward=True).result()


def followers(rafts):
    leader = elect(rafts)
    return [raft for raft in rafts if raft is not leader]


@WRAPPERS
def test_a_follower_migrates_every_member_once(start, wrap):
    fsms = [SecondBank() for _ in range(3)]
    first, second = followers(rafts := start(*map(wrap, fsms)))

    assert (pay(first), first.migrate().result(), pay(second)) == (10, 2, 19)
    assert [raft.migrate().result() for raft in rafts] == [2, 2, 2]
    assert [(fsm.version, fsm.balances) for fsm in fsms] == [(2, {"ann": 19})] * 3


def test_a_repeated_migration_appends_nothing(start):
    (raft,) = start(SecondBank())
    raft.migrate().result()
    index = raft.last_index

    assert (raft.migrate().result(), raft.last_index) == (2, index)


@pytest.mark.parametrize("old", [Bank, OwnSwitch, Recorder])
def test_a_member_that_lacks_the_version_is_named(start, old):
    elect(rafts := start(fsm := SecondBank(), SecondBank(), old()))

    with pytest.raises(CommandFailedError, match="the class on n3 does not have `version=2`") as raised:
        rafts[0].migrate().result()
    assert (raised.value.kind, fsm.version) == ("ClassVersionTooLow", 1)
    with pytest.raises(CommandFailedError if old is Bank else ConfigError, match="version=2"):
        rafts[2].migrate().result()


def test_a_silent_member_is_named(start):
    asking, silent = followers(start(SecondBank(), SecondBank(), SecondBank()))
    silent.shutdown().result()

    with pytest.raises(
        ReadTimeoutError, match=rf"migrate\(\) timed out.* unknown for {silent.config.local_id}"
    ):
        asking.migrate(0.3).result()


@WRAPPERS
@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.parametrize("old", [Bank, OwnSwitch, Recorder])
def test_an_older_release_stops_and_the_newer_one_repairs_it(start, wrap, has_snapshot, old):
    (raft,) = start(wrap(SecondBank()))
    raft.migrate().result()
    pay(raft)
    if has_snapshot:
        raft.snapshot().result()

    with pytest.raises(FSMFailedError, match=r"has migrated to .* No data was lost"):
        start(wrap(old()))[0].when_stopped().result(WAIT_TIMEOUT)
    assert pay(start(wrap(SecondBank()))[0]) == 18


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_later_release_may_wrap_the_class(start, has_snapshot):
    (raft,) = start(SecondBank())
    raft.migrate().result()
    if has_snapshot:
        raft.snapshot().result()

    assert pay(start(Wrapper())[0]) == 9


@WRAPPERS
def test_a_state_on_disk_keeps_its_version_and_a_backup_brings_back_its_own(start, wrap, tmp_path):
    (raft,) = start(wrap(OnDisk()))
    raft.read_index(WAIT_TIMEOUT).result()
    raft.backup(tmp_path / "first").result()
    raft.migrate().result()
    raft.backup(tmp_path / "second").result()
    with pytest.raises(FSMFailedError, match="lacks the class argument"):
        start(wrap(OnDiskKvFsm()))

    for backup, version in ("first", 1), ("second", 2):
        (raft,) = start(wrap(fsm := OnDisk()))
        assert fsm.version == 3 - version
        raft.read_index(WAIT_TIMEOUT).result()
        raft.restore(tmp_path / backup).result()
        assert fsm.version == version


@WRAPPERS
@pytest.mark.parametrize(("old", "new"), [(Euros, Cents), (SqlEuros, SqlCents)])
def test_a_replicated_class_migrates_once_every_member_has_it(start, wrap, old, new):
    leader = elect(rafts := start(wrap(new()), wrap(new()), wrap(old())))
    with pytest.raises(CommandFailedError, match="n3") as raised:
        rafts[leader is rafts[0]].migrate().result()
    assert raised.value.kind == "ClassVersionTooLow"

    first, second = followers(rafts := start(*(wrap(new()) for _ in range(3))))
    assert [first.migrate().result(), second.migrate().result()] == [2, 2]
    eventually(lambda: {raft._node.context.fsm.capabilities.schema().version for raft in rafts} == {2})


def test_a_migrated_backup_founds_no_cluster_in_which_a_member_has_the_old_release(start, tmp_path):
    with local_cluster(SecondBank, size=1) as (source,):
        source.backup(earlier := tmp_path / "earlier.backup").result(WAIT_TIMEOUT)
        source.migrate(WAIT_TIMEOUT).result()
        source.backup(migrated := tmp_path / "migrated.backup").result(WAIT_TIMEOUT)
    founder, old = start(SecondBank(), Bank(), allow_new_cluster=False)
    eventually(lambda: RaftInternals(founder).founding_error() is None, "the founder waits")

    with pytest.raises(SnapshotFailedError, match="class version 2, which is missing on n2"):
        founder.found(migrated).result(WAIT_TIMEOUT)

    founder.found(earlier).result(WAIT_TIMEOUT)
    elect([founder, old])
    assert pay(old) == 10
