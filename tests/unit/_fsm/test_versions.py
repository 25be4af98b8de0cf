"""The active version of a class with the argument ``version``, wherever its state is stored."""

import json
from dataclasses import dataclass
from hashlib import sha256

import pytest

from pyraft import (
    FSM,
    BatchingFSM,
    ConfigError,
    FSMSnapshot,
    HistoryAware,
    Log,
    Sessions,
    VersionedFSM,
    dispatch,
)
from pyraft._fsm.capabilities import capture_digest
from pyraft.testing import check_fsm, local_cluster, migration
from tests.support.banks import Bank, SecondBank, restored, written

MARK = b"\0pyraft version "


class Streamed(FSMSnapshot):
    def __init__(self, data):
        self.data = data

    def persist(self, sink):
        for byte in self.data:
            sink.write(bytes([byte]))


class Blob(VersionedFSM, version=3):
    data, wrap = b"state", bytes

    def apply(self, log):
        self.data = log.data

    def snapshot(self):
        return self.wrap(self.data)

    def restore(self, source):
        self.__dict__ = {"data": source.read(), "version_in_restore": self.version}


def test_the_formats_are_permanent():
    assert migration(2) == Log(extensions=MARK + bytes(7) + b"\2")
    (fsm := Blob()).apply(migration(2))
    assert fsm.snapshot() == MARK + bytes(7) + b"\2state"


def test_only_a_migration_raises_the_version_and_none_lowers_it():
    fsm = Blob()
    assert [fsm.version, *(fsm.apply(migration(each)) for each in (1, 3, 2)), fsm.data] == [
        1,
        1,
        3,
        3,
        b"state",
    ]
    with pytest.raises(Exception, match="migrated to version 4, but this Blob has version 3") as raised:
        fsm.apply(migration(4))
    assert fsm.is_fatal(raised.value) and fsm.is_fatal(MemoryError()) and not fsm.is_fatal(ValueError())


@pytest.mark.parametrize("wrap", [bytes, Streamed])
@pytest.mark.parametrize("data", [b"state", MARK[:-1], MARK, MARK + bytes(7) + b"\2state"])
@pytest.mark.parametrize("version", [1, 2])
def test_a_snapshot_brings_back_its_version_and_its_bytes(wrap, data, version):
    fsm, other = Blob(), Blob()
    fsm.data, fsm.wrap = data, wrap
    fsm.apply(migration(version))
    other.apply(migration(3))

    restored(other, stored := written(fsm.snapshot()))

    assert (other.data, other.version, other.version_in_restore) == (data, version, version)
    assert (stored == data) == (version == 1 and not data.startswith(MARK))


def test_an_older_class_refuses_a_later_snapshot():
    (fsm := SecondBank()).apply(migration(2))
    with pytest.raises(Exception, match="migrated to version 2, but this Bank has version 1"):
        restored(Bank(), written(fsm.snapshot()))


def test_sessions_do_not_pass_a_later_snapshot_to_a_class_without_the_argument():
    class Plain(FSM):
        apply = snapshot = restore = pytest.fail

    (fsm := Sessions(SecondBank())).apply(migration(2))
    with pytest.raises(Exception, match="lacks the class argument"):
        restored(Sessions(Plain()), data := written(fsm.snapshot()))
    assert restored(Sessions(SecondBank()), data).fsm.version == 2


def test_a_digest_may_parse_the_snapshot():
    class Parsing(Blob):
        data = b'{"a": 1}'

        def digest(self):
            return sha256(repr(json.loads(self.snapshot())).encode()).digest()

    (fsm := Parsing()).apply(migration(2))
    assert capture_digest(fsm)() == capture_digest(Parsing())()
    assert fsm.snapshot().startswith(MARK)


def test_a_batch_is_divided_at_a_migration():
    class Batching(Blob, BatchingFSM):
        def apply_batch(self, logs):
            return [(log.data, self.version) for log in logs]

    logs = [Log(data=b"a"), Log(data=b"b"), migration(2), migration(3), Log(data=b"c")]
    assert Batching().apply_batch(logs) == [(b"a", 1), (b"b", 1), 2, 3, (b"c", 3)]


def test_subclasses_mixins_dataclasses_and_own_options_keep_one_prefix():
    class Base(VersionedFSM, version=2):
        def apply(self, log): ...

    class Storage(FSM):
        def snapshot(self, text=b"mixin"):
            return text

        def restore(self, source): ...

    @dataclass(slots=True)
    class Mixed(Base, Storage):
        def snapshot(self, *options, **named):
            return b"outer " + super().snapshot(*options, **named)

    class Leaf(Mixed): ...

    for fsm in Mixed(), Leaf():
        fsm.apply(migration(2))
        assert fsm.snapshot()[24:] == b"outer mixin"
        assert fsm.snapshot(b"own") == fsm.snapshot(text=b"own") == b"outer own"


def test_a_class_without_the_argument_is_not_wrapped():
    def snapshot(self): ...

    kind = type("Own", (VersionedFSM,), {"code_version": 2, "snapshot": snapshot})
    assert kind.snapshot is snapshot and not hasattr(kind, "version")


def test_a_version_that_would_skip_the_migration_is_refused():
    def setting(version):
        return type("Early", (Blob,), {"__init__": lambda self: setattr(self, "version", version)})

    for name in "version", "code_version":
        with pytest.raises(TypeError, match="pyraft sets them"):
            type("InBody", (VersionedFSM,), {name: 2}, version=2)
    with pytest.raises(ConfigError, match=r"Remove self\.version"), local_cluster(setting(3), size=1):
        pass
    with local_cluster(setting(1), size=1) as (raft,):
        assert raft.migrate().result() == 3


def test_check_fsm_takes_a_migration():
    check_fsm(SecondBank, [pay := dispatch.encode(None, Bank.pay, "ann"), migration(2), pay])


def test_history_replaced_needs_its_base_class_and_must_accept_the_state():
    def history_replaced(self, index):
        self.data = self.data.decode("ascii").encode()

    commands = [b"a", b"\xff"]
    with pytest.raises(ConfigError, match="Add HistoryAware"):
        check_fsm(type("Unaware", (Blob,), {"history_replaced": history_replaced}), commands)
    with pytest.raises(AssertionError, match="history_can_be_replaced"):
        check_fsm(type("Aware", (Blob, HistoryAware), {"history_replaced": history_replaced}), commands)
