"""``Raft.open`` protects an application's own stores as it protects the default ones."""

import shutil
from contextlib import closing

import pytest

from pyraft import (
    ConfigError,
    Configuration,
    CorruptStoreError,
    Log,
    LogType,
    NotVoterError,
    Raft,
    StorageError,
    recover_cluster,
)
from pyraft.logstore import InmemStore, LMDBStore, LogCache
from pyraft.logstore._custom import GuardedLog
from pyraft.snapshots import FileSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Recorder, config, eventually
from tests.support.offline_commands import directory_state, pyraft


def open_alone(path, id="n1", trailing=1, **options):
    settings = config(SINGLE_SERVER_TIMEOUT, trailing_logs=trailing)
    options = {"bootstrap": {id: "a"}, "transport": InmemTransport(InmemNetwork(), "a"), **options}
    return Raft.open(path, id=id, fsm=Recorder(), config=settings, **options)


def write(path, snapshot=False, **options):
    """Start a server, apply one command, and return the number of commands in its state."""
    with open_alone(path, **options) as raft:
        raft.read_index(WAIT_TIMEOUT).result()
        count = raft.apply(b"x").result(WAIT_TIMEOUT)
        if snapshot:
            raft.snapshot().result(WAIT_TIMEOUT)
            if "log_store" in options:
                eventually(lambda: options["log_store"].first_index() != 1)
        return count


@pytest.fixture(params=["log_store", "stable_store", "log_store stable_store"])
def stores(request):
    return {name: InmemStore() for name in request.param.split()}


@pytest.mark.parametrize("trailing", [0, 1])
def test_server_restarts(tmp_path, stores, trailing):
    assert [write(tmp_path, snapshot, trailing=trailing, **stores) for snapshot in (False, True, False)] == [
        1,
        2,
        3,
    ]


@pytest.mark.parametrize("snapshot", [False, True])
def test_wiped_or_omitted_store_is_rejected_without_harm(tmp_path, stores, snapshot):
    write(tmp_path, snapshot, trailing=0, **stores)
    write(tmp_path, **stores)
    for name in stores:
        with pytest.raises(CorruptStoreError, match="same directory and stores"):
            open_alone(tmp_path, **stores | {name: InmemStore()})
        with pytest.raises((CorruptStoreError, ConfigError), match="the same"):
            open_alone(tmp_path, **stores | {name: None})
    assert write(tmp_path, **stores) == 3


def test_wiped_directory_is_accepted_only_with_a_complete_log(tmp_path):
    store = InmemStore()
    write(tmp_path / "a", log_store=store)
    assert write(tmp_path / "b", True, log_store=store) == 2
    with pytest.raises(CorruptStoreError, match="has no snapshot"):
        open_alone(tmp_path / "c", log_store=store)
    with pytest.raises(CorruptStoreError, match="stable store of n1 is empty"):
        open_alone(tmp_path / "c", log_store=store, stable_store=InmemStore())
    shutil.copytree(tmp_path / "b/snapshots", tmp_path / "c/snapshots", dirs_exist_ok=True)
    with pytest.raises(CorruptStoreError, match="stable store of n1 is empty"):
        open_alone(tmp_path / "c", log_store=InmemStore())
    assert write(tmp_path / "c", log_store=store) == 3


def test_wiped_directory_is_rejected_if_its_snapshot_replaced_the_entire_log(tmp_path):
    store = InmemStore()
    write(tmp_path / "a", True, trailing=0, log_store=store)
    assert store.last_index() == 0
    with pytest.raises(CorruptStoreError, match="has no snapshot"):
        open_alone(tmp_path / "b", log_store=store)


def test_parts_of_another_server_are_rejected(tmp_path, stores):
    write(tmp_path / "a", **stores)
    with pytest.raises(ConfigError, match=r"store belongs to the server 'n1'.* keep the ID 'n1'"):
        open_alone(tmp_path / "b", "n2", **stores)
    with pytest.raises(ConfigError, match=r"/a belongs to the server 'n1'.* keep the ID 'n1'"):
        open_alone(tmp_path / "a", "n2", log_store=InmemStore())
    write(tmp_path / "c", log_store=InmemStore())
    with pytest.raises(CorruptStoreError, match="stable store of n1 was wiped or replaced"):
        open_alone(tmp_path / "c", **stores)


@pytest.mark.parametrize("missing", ["pyraft.journal", "pyraft.identity"])
def test_default_directory_rejects_custom_stores(tmp_path, stores, missing):
    open_alone(tmp_path).shutdown().result()
    (tmp_path / missing).unlink()
    with pytest.raises(ConfigError, match="in the default store"):
        open_alone(tmp_path, **stores)


def test_caller_may_open_the_default_store_itself_and_keeps_it(tmp_path):
    write(tmp_path)
    with closing(LMDBStore(tmp_path)) as store:
        assert write(tmp_path, log_store=store) == 2
        assert write(tmp_path, log_store=LogCache(8, store), stable_store=store) == 3
        write(tmp_path / "other", log_store=store)
    with pytest.raises(ConfigError, match="custom stores"):
        open_alone(tmp_path / "other")


def test_directory_and_stores_are_exclusive(tmp_path, stores):
    for _ in range(2):
        with open_alone(tmp_path, **stores):
            for _ in range(2):
                with pytest.raises(StorageError, match="is in use by"):
                    open_alone(tmp_path, log_store=InmemStore())
                (tmp_path / "pyraft.lock").unlink()
            for store in stores.values():
                with pytest.raises(ConfigError, match="in use by the running server"):
                    open_alone(tmp_path / "other", log_store=store, stable_store=InmemStore())


def test_empty_stores_wait_for_discovery(tmp_path, stores):
    with (
        open_alone(tmp_path, bootstrap={"n1": "a", "n2": "b"}, **stores) as raft,
        pytest.raises(NotVoterError, match="empty disk"),
    ):
        raft.campaign().result(WAIT_TIMEOUT)


@pytest.mark.parametrize(
    "options", [{"log_store": InmemStore}, {"stable_store": "a"}, {"log_store": LogCache(1, InmemStore())}]
)
def test_wrong_type_creates_nothing(tmp_path, options):
    with pytest.raises(ConfigError, match="must be an instance"):
        open_alone(tmp_path, **options)
    assert not [*tmp_path.iterdir()]


def test_recovery_needs_the_stores(tmp_path, capsys):
    store = InmemStore()
    write(tmp_path, log_store=store)
    before = directory_state(tmp_path)
    for command in ("check", "recover"):
        assert "--log-store" in pyraft(capsys, command, tmp_path, code=2).err
    assert directory_state(tmp_path) == before
    parts = store, store, FileSnapshotStore(tmp_path), InmemTransport(InmemNetwork(), "a")
    recover_cluster(config(local_id="n1"), Recorder(), *parts, Configuration.of_voters({"n1": "a"}))
    assert write(tmp_path, log_store=store) == 2


@pytest.mark.parametrize("method", ["store_logs", "replace_suffix"])
def test_log_that_a_crash_left_empty_is_not_a_loss(method):
    class Crashing(InmemStore):
        def replace_suffix(self, logs):
            self.delete_range(logs[0].index, self.last_index())
            raise OSError

    logs, stable = [Log(index, 1, LogType.COMMAND, b"") for index in (1, 2, 3)], InmemStore()
    guarded = GuardedLog(InmemStore(), stable)
    getattr(guarded, method)(logs)
    guarded.delete_range(3, 3)
    guarded.delete_range(1, 1)
    with pytest.raises(CorruptStoreError):
        GuardedLog(InmemStore(), stable)
    store = Crashing()
    store.store_logs(logs)
    with pytest.raises(OSError):
        GuardedLog(store, stable).replace_suffix(logs)
    assert GuardedLog(store, stable).last_index() == 0
    store.store_logs(logs)  # The crash comes between the first entries and their record.
    GuardedLog(store, stable)
    with pytest.raises(CorruptStoreError):
        GuardedLog(InmemStore(), stable)
