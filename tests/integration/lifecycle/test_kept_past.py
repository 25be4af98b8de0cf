"""A ``Replicated`` class keeps its past across an edit, and one that can have no snapshot fails early."""

import shutil

import pytest

from pyraft import Log, Raft, RaftError, Sessions
from pyraft._fsm.capabilities import capabilities_of
from pyraft.fsm import UpdateNeededError
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import encode_call
from pyraft.store.versions import EXTENDED_TYPES, raise_version
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.class_shapes import define, steps, used
from tests.support.clusters import WAIT_TIMEOUT, config, eventually

pytestmark = pytest.mark.quick

UNSTORABLE = {
    "init": {"step": "self.rows[n] = [Till(1j if n else 0)]", "init": "self.rows = {}"},
    "body": {"step": "self.rows[n] = [Till(1j if n else 0)]", "body": "rows = {}"},
}
SECOND = 10**9


def serve(home, fsm):
    transport = InmemTransport(InmemNetwork(), "n1")
    return Raft.open(home, id="n1", fsm=fsm, bootstrap={"n1": "n1"}, transport=transport, config=config())


def step(raft, kind, n=1):
    return raft.apply(encode_call(kind.step, n), WAIT_TIMEOUT, forward=True).result()


def read(home, fsm, name="total"):
    with serve(home, fsm) as raft:
        return raft.read(lambda shop: getattr(shop, name), timeout=WAIT_TIMEOUT).result()


def snapshots(home):
    return FileSnapshotStore(home, read_only=True).list()


def test_edit_after_a_clean_stop_changes_no_earlier_command(tmp_path):
    old, new = (define(f"self.total += {price}", init="self.total = 0") for price in (250, 300))
    with serve(tmp_path, old()) as raft:
        step(raft, old)
        eventually(lambda: raft.status().snapshot_index, "the first snapshot")
        step(raft, old)
    assert read(tmp_path, new()) == 500


def test_edit_of_an_initial_value_after_a_kill_changes_no_earlier_command(tmp_path):
    old, new = (
        define("self.total += self.price", init=f"self.total, self.price = 0, {n}") for n in (250, 300)
    )
    with serve(tmp_path / "live", old()) as raft:
        step(raft, old)
        first = eventually(lambda: raft.status().snapshot_index, "the first snapshot")
        step(raft, old)
        shutil.copytree(tmp_path / "live", tmp_path / "killed")
    assert [meta.index for meta in snapshots(tmp_path / "killed")] == [first]
    assert read(tmp_path / "killed", new()) == 500


def test_stop_without_a_command_takes_no_snapshot(tmp_path):
    assert read(tmp_path, define("pass")(), "sales") == 0
    assert not snapshots(tmp_path)


def test_stop_writes_nothing_at_the_path_of_a_deleted_directory(tmp_path):
    kind = define("pass")
    raft = serve(tmp_path / "data", kind())
    raft.start()
    step(raft, kind)
    eventually(lambda: raft.status().snapshot_index, "the first snapshot")
    step(raft, kind)
    shutil.rmtree(tmp_path / "data")
    (tmp_path / "data" / "snapshots").mkdir(parents=True)
    raft.shutdown().exception(WAIT_TIMEOUT)
    assert not [*(tmp_path / "data" / "snapshots").iterdir()]


@pytest.mark.parametrize("place", UNSTORABLE)
def test_new_cluster_stops_at_an_unsupported_value_and_serves_after_a_restart(tmp_path, place):
    kind = define(**UNSTORABLE[place])
    raft = serve(tmp_path, kind())
    raft.start()
    with pytest.raises(RaftError, match=r"attribute rows .* type complex"):
        step(raft, kind)
    raft.shutdown().exception(WAIT_TIMEOUT)
    assert read(tmp_path, kind(), "sales") == 1


@pytest.mark.parametrize(("seconds", "commands", "stops"), [(59, 0, True), (61, 0, False), (1, 1024, False)])
def test_trial_is_bounded(seconds, commands, stops):
    shop = (kind := define(**UNSTORABLE["init"]))()
    capabilities_of(shop).on_start(SECOND)
    *harmless, last = (
        Log(1, 1, data=encode_call(kind.step, n), appended_at=(1 + seconds) * SECOND)
        for n in [0] * commands + [1]
    )
    for log in harmless:
        shop.apply(log)
    if stops:
        with pytest.raises(UpdateNeededError):
            shop.apply(last)
    else:
        assert shop.apply(last) is None


@pytest.mark.parametrize("place", UNSTORABLE)
def test_verification_reports_a_later_unsupported_value_until_it_is_gone(tmp_path, monkeypatch, place):
    monkeypatch.setattr("pyraft.store.domain.replicated._TRIAL_BYTES", 0)
    kind = define(**UNSTORABLE[place] | {"step": "self.rows[0] = [Till(1j if n else 0)]"})
    with serve(tmp_path, kind()) as raft:
        step(raft, kind, 0)
        eventually(lambda: raft.status().snapshot_index, "the first snapshot")
        step(raft, kind, 1)
        (problem,) = eventually(lambda: raft.status().problems, "the member hashes its state")
        assert "can have no snapshot or backup: cannot store the attribute rows" in problem
        step(raft, kind, 0)
        raft.snapshot().result(WAIT_TIMEOUT)
        assert not raft.status().problems


@pytest.mark.parametrize("version", [EXTENDED_TYPES - 1, EXTENDED_TYPES])
def test_report_needs_no_cluster_version(version):
    shop = used(define(**UNSTORABLE["body"]), 0)
    Sessions(shop).apply(Log(1, 1, extensions=raise_version(version)))
    steps(shop, 1)
    shop.digest()
    assert len(capabilities_of(shop).problems()) == 1


def test_stop_for_an_unsupported_value_links_to_the_supported_types(tmp_path):
    with serve(tmp_path, (kind := define(**UNSTORABLE["init"]))()) as raft:
        with pytest.raises(RaftError):
            step(raft, kind)
        text = str(eventually(lambda: raft.failure, "the member stops"))
    assert "attribute rows" in text and "does not fit" not in text
    assert text.endswith("replicate-a-class.md#supported-types")
