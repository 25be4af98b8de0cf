"""A store may pass on the classes that its database driver returns."""

from dataclasses import replace

import pytest

from pyraft import FSM, Log, LogStore, LogType, Raft, RaftError, StableStore
from pyraft.core.state.node_log import NodeLog
from pyraft.logstore import InmemStore
from pyraft.snapshots import SnapshotMeta
from pyraft.testing import check_log_store
from pyraft.testing.conformance.fields import differences, field_types, samples
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config

pytestmark = pytest.mark.quick


def view(data):
    return memoryview(data).cast("c")  # as psycopg2 does


class Words(FSM):
    def __init__(self):
        self.words = []

    def apply(self, log):
        assert {type(log.data), type(log.extensions), type(log.encoded)} == {bytes}
        self.words.append(log.data.decode() + log.extensions.decode())

    def snapshot(self):
        return " ".join(self.words).encode()

    def restore(self, source):
        self.words = source.read().decode().split()


class Database(LogStore, StableStore):
    """A store that passes each field through the function of that name."""

    def __init__(self, keeps_encoding=False, rows=None, **driver):
        self.keeps_encoding, self.rows, self.driver = keeps_encoding, rows or InmemStore(), driver

    def first_index(self):
        return self.rows.first_index()

    def last_index(self):
        return self.rows.last_index()

    def get_log(self, index):
        log = self.rows.get_log(index)
        names = [*field_types(Log), "encoded"]
        row = {name: self.driver.get(name, lambda same: same)(getattr(log, name)) for name in names}
        return Log(**row if self.keeps_encoding else row | {"encoded": None})

    def store_logs(self, logs):
        self.rows.store_logs(logs)

    def delete_range(self, first, last):
        self.rows.delete_range(first, last)

    def set(self, key, value):
        self.rows.set(key, value)

    def get(self, key):
        value = self.rows.get(key)
        return None if value is None else self.driver.get("value", bytes)(value)


def run(path, store, word):
    """Start a server, apply a command, and return the state. The first run also takes a snapshot."""
    settings = config(SINGLE_SERVER_TIMEOUT, trailing_logs=0)
    parts = {"log_store": store, "transport": InmemTransport(InmemNetwork(), "a"), "config": settings}
    with Raft.open(path, id="n1", fsm=Words(), bootstrap={"n1": "a"}, **parts) as raft:
        raft.read_index(WAIT_TIMEOUT).result()
        if word == "a":
            raft.apply(b"first").result(WAIT_TIMEOUT)
            raft.snapshot().result(WAIT_TIMEOUT)
        raft.apply_log(Log(data=word.encode(), extensions=b"!")).result(WAIT_TIMEOUT)
        return raft.read(lambda fsm: list(fsm.words), WAIT_TIMEOUT).result()


CONVERTIBLE = [("type", int)] + [
    (name, buffer) for name in ("data", "extensions", "encoded", "value") for buffer in (view, bytearray)
]


@pytest.mark.parametrize("keeps_encoding", [False, True])
@pytest.mark.parametrize(("name", "convert"), CONVERTIBLE)
def test_every_command_survives_a_restart(tmp_path, name, convert, keeps_encoding):
    store = Database(keeps_encoding, **{name: convert})
    run(tmp_path, store, "a")

    assert run(tmp_path, store, "b") == ["first", "a!", "b!"]


@pytest.mark.parametrize("keeps_encoding", [False, True])
@pytest.mark.parametrize(("name", "convert"), [pair for pair in CONVERTIBLE if pair[0] != "value"])
def test_converted_entry_keeps_every_field(name, convert, keeps_encoding):
    entry = samples(Log, index=1, type=LogType.BARRIER)[0]
    assert all(getattr(entry, field) != getattr(Log(), field) for field in field_types(Log))
    if keeps_encoding:
        entry.encoded += b"\x78\x01"  # Field 15, as a later version might add it.
    store = Database(keeps_encoding, **{name: convert})
    store.store_logs([entry])
    log = NodeLog(store)

    for read in log.stored(1), *log.read(1, 1, 1000):
        assert differences(read, entry) == ""


@pytest.mark.parametrize(
    ("driver", "cause"),
    [
        ({"type": str}, "not a LogType"),
        ({"type": lambda kind: kind or None}, "None, which is not a LogType"),
        ({"data": bytes.hex}, "log store.*str"),
        ({"value": bytes.hex}, "stable store returned str"),
    ],
)
def test_other_classes_are_refused_at_the_start(tmp_path, driver, cause):
    store = Database()
    run(tmp_path, store, "a")
    store.driver = driver
    with pytest.raises(RaftError, match=cause):
        run(tmp_path, store, "b")

    store.driver = {}
    assert run(tmp_path, store, "c") == ["first", "a!", "c!"]


def test_configuration_is_found_if_the_type_is_a_number():
    store = Database(keeps_encoding=True, type=int)
    store.store_logs([Log(1, 1, LogType.CONFIGURATION), Log(2, 1)])

    assert store.configuration_indexes() == (1,)


def test_lineage_of_a_snapshot_becomes_bytes():
    meta = SnapshotMeta("id", 1, 1, None, 1, 0)

    assert type(replace(meta, lineage=view(b"sums")).lineage) is bytes


def test_conformance_check_accepts_what_the_server_accepts(tmp_path):
    def open_store(directory):
        rows = kept.setdefault(directory, InmemStore())
        return Database(rows=rows, type=int, data=view, extensions=view, value=view)

    kept = {}
    check_log_store(open_store, tmp_path, durable=False)
