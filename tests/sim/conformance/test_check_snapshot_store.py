"""Tests that check_snapshot_store() detects broken snapshot stores and explains each failure."""

import os
from io import BytesIO
from itertools import count

import pytest

from pyraft.errors import RaftError
from pyraft.snapshots import DiscardSnapshotStore, FileSnapshotStore, InmemSnapshotStore, SnapshotMeta
from pyraft.snapshots.base import SnapshotSink, SnapshotStore
from pyraft.testing import check_snapshot_store
from pyraft.testing.check_snapshot_store import CONTRACTS


class Sink(SnapshotSink):
    def __init__(self, store, meta):
        self.store, self.meta, self.state, self.is_open = store, meta, b"", True

    @property
    def id(self):
        return self.meta.id

    def write(self, data):
        if not self.is_open:
            raise RaftError("ended")
        self.state += data
        return len(data)

    def close(self):
        if self.id in self.store.kept:
            return
        if not self.is_open:
            raise RaftError("cancelled")
        self.is_open = False
        self.store.keep(self)

    def cancel(self):
        self.is_open = False


class CorrectStore(SnapshotStore):
    """A correct store that retains two snapshots and keeps them when it is reopened."""

    Sink = Sink

    def __init__(self):
        self.kept = {}
        self.numbers = count(1)

    def name(self, index, term):
        return f"{term}-{index}-{next(self.numbers)}"

    def create(self, version, index, term, configuration, configuration_index, transport):
        if version != 1:
            raise RaftError("version")
        id = self.name(index, term)
        meta = SnapshotMeta(id, index, term, configuration, configuration_index, 0, version)
        return self.Sink(self, meta)

    def keep(self, sink):
        meta = SnapshotMeta(
            sink.id,
            sink.meta.index,
            sink.meta.term,
            sink.meta.configuration,
            sink.meta.configuration_index,
            len(sink.state),
            lineage=sink.lineage,
        )
        self.kept[sink.id] = meta, sink.state
        for id in sorted(self.kept, key=self.age)[:-2]:
            del self.kept[id]

    def age(self, id):
        return tuple(map(int, id.split("-")))

    def list(self):
        return [self.kept[id][0] for id in sorted(self.kept, key=self.age, reverse=True)]

    def open(self, id):
        if id not in self.kept:
            raise RaftError("none such")
        meta, state = self.kept[id]
        return meta, BytesIO(state)


class NotEmptyWhenNew(CorrectStore):
    def __init__(self):
        super().__init__()
        self.create(1, 1, 1, None, 1, None).close()


class VisibleFromTheBeginning(CorrectStore):
    """A store that lists a snapshot before it is complete, like hashicorp/raft's InmemSnapshotStore."""

    def create(self, *arguments):
        sink = super().create(*arguments)
        self.keep(sink)
        return sink


class LosesTheNonvoters(CorrectStore):
    def create(self, version, index, term, configuration, configuration_index, transport):
        voters = type(configuration)(configuration.voters)
        return super().create(version, index, term, voters, configuration_index, transport)


class TakesItsOwnIndexForTheConfigurations(CorrectStore):
    def create(self, version, index, term, configuration, configuration_index, transport):
        return super().create(version, index, term, configuration, index, transport)


class SortsAsText(CorrectStore):
    def age(self, id):
        return id


class SortsByTimeOfClosing(CorrectStore):
    def list(self):
        return [meta for meta, _ in list(self.kept.values())[::-1]]

    def keep(self, sink):
        self.kept.pop(sink.id, None)
        super().keep(sink)


class SortsByIndexAlone(CorrectStore):
    def age(self, id):
        return int(id.split("-")[1])


class PutsTheOldOfOnePositionFirst(CorrectStore):
    def age(self, id):
        term, index, number = super().age(id)
        return term, index, -number


class ListsWhatItDropped(CorrectStore):
    def __init__(self):
        super().__init__()
        self.metas = {}

    def keep(self, sink):
        super().keep(sink)
        if sink.id in self.kept:
            self.metas[sink.id] = self.kept[sink.id][0]

    def list(self):
        return [self.metas[id] for id in sorted(self.metas, key=self.age, reverse=True)]


class KeepsWhatWasCancelled(CorrectStore):
    class Sink(Sink):
        def cancel(self):
            if self.is_open:
                self.close()


class IgnoresCancelOnClose(CorrectStore):
    class Sink(Sink):
        def close(self):
            if self.is_open:
                super().close()


class ClosesOnlyOnce(CorrectStore):
    class Sink(Sink):
        def close(self):
            if not self.is_open:
                raise RaftError("closed already")
            super().close()


class CancelsWhatIsClosed(CorrectStore):
    class Sink(Sink):
        def cancel(self):
            super().cancel()
            self.store.kept.pop(self.id, None)


class KeepsWriting(CorrectStore):
    class Sink(Sink):
        def write(self, data):
            if self.id in self.store.kept:
                self.state += data
                self.store.keep(self)
                return len(data)
            return super().write(data)


class CancelsTheOneBefore(CorrectStore):
    class Sink(Sink):
        def cancel(self):
            super().cancel()
            if self.id not in self.store.kept:
                self.store.kept.clear()


class NamesByPosition(CorrectStore):
    def name(self, index, term):
        return f"{term}-{index}-1"


class CutsLargeStates(CorrectStore):
    def keep(self, sink):
        sink.state = sink.state[: 1 << 20]
        super().keep(sink)


class TakesOnlyPartOfAPiece(CorrectStore):
    class Sink(Sink):
        def write(self, data):
            return super().write(data[: 1 << 19])


class SharesOneReader(CorrectStore):
    def __init__(self):
        super().__init__()
        self.readers = {}

    def open(self, id):
        meta, reader = super().open(id)
        if self.readers.get(id, reader).closed:
            del self.readers[id]
        return meta, self.readers.setdefault(id, reader)


class ReadsFromWhatIsKept(CorrectStore):
    """A store whose reader looks the snapshot up again for each chunk."""

    def open(self, id):
        meta, state = super().open(id)
        store = self

        class Reader(BytesIO):
            def read(self, size=-1):
                if id not in store.kept:
                    raise FileNotFoundError(id)
                return super().read(size)

        return meta, Reader(state.getvalue())


class RaisesKeyErrorForMissing(CorrectStore):
    def open(self, id):
        meta, state = self.kept[id]
        return meta, BytesIO(state)


class TakesAnyVersion(CorrectStore):
    def create(self, version, *arguments):
        return super().create(1, *arguments)


BROKEN = {
    NotEmptyWhenNew: "new_store_is_empty",
    VisibleFromTheBeginning: "snapshot_is_listed_after_close",
    LosesTheNonvoters: "all_fields_round_trip",
    TakesItsOwnIndexForTheConfigurations: "all_fields_round_trip",
    SortsAsText: "newest_is_listed_first",
    SortsByTimeOfClosing: "newest_is_listed_first",
    SortsByIndexAlone: "newest_is_listed_first",
    PutsTheOldOfOnePositionFirst: "ties_are_listed_newest_first",
    ListsWhatItDropped: "listed_snapshots_can_be_opened",
    KeepsWhatWasCancelled: "canceled_snapshot_is_not_listed",
    IgnoresCancelOnClose: "canceled_snapshot_cannot_be_closed",
    ClosesOnlyOnce: "close_is_idempotent",
    CancelsWhatIsClosed: "close_is_idempotent",
    KeepsWriting: "write_after_close_raises",
    CancelsTheOneBefore: "canceled_snapshot_is_not_listed",
    NamesByPosition: "snapshot_ids_are_unique",
    CutsLargeStates: "large_snapshots_round_trip",
    TakesOnlyPartOfAPiece: "large_snapshots_round_trip",
    SharesOneReader: "readers_are_independent",
    ReadsFromWhatIsKept: "reader_survives_deletion",
    RaisesKeyErrorForMissing: "missing_snapshot_raises",
    TakesAnyVersion: "unknown_versions_are_rejected",
}


def opener(kind):
    stores = {}
    return lambda path: stores[path] if path in stores else stores.setdefault(path, kind())


def test_correct_store_passes(tmp_path):
    check_snapshot_store(opener(CorrectStore), tmp_path)


def test_built_in_stores_pass(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda fd: None)  # fsync is slow, and this test involves no power loss.
    for name in ("file", "inmem", "keeps one", "keeps many"):
        (tmp_path / name).mkdir()
    check_snapshot_store(FileSnapshotStore, tmp_path / "file")
    check_snapshot_store(lambda path: FileSnapshotStore(path, retain=1), tmp_path / "keeps one")
    check_snapshot_store(lambda path: FileSnapshotStore(path, retain=50), tmp_path / "keeps many")
    check_snapshot_store(lambda path: InmemSnapshotStore(), tmp_path / "inmem", durable=False)


@pytest.mark.parametrize(("kind", "contract"), BROKEN.items(), ids=[kind.__name__ for kind in BROKEN])
def test_broken_store_is_rejected_with_the_violated_contract(kind, contract, tmp_path):
    with pytest.raises(AssertionError, match=f"violates the contract {contract}: .*Contract: ") as rejected:
        check_snapshot_store(opener(kind), tmp_path)
    assert type(rejected.value) is AssertionError


def test_volatile_store_is_rejected_unless_durable_is_false(tmp_path):
    with pytest.raises(AssertionError, match="reopening"):
        check_snapshot_store(lambda path: InmemSnapshotStore(), tmp_path)


def test_store_that_recovers_incomplete_snapshots_is_rejected(tmp_path):
    class RecoversIncompleteSnapshots(CorrectStore):
        def __init__(self):
            super().__init__()
            self.begun = []

        def create(self, *arguments):
            self.begun.append(super().create(*arguments))
            return self.begun[-1]

        def reopened(self):
            for sink in self.begun:
                if sink.is_open:
                    sink.close()
            return self

    stores = {}
    with pytest.raises(AssertionError, match="violates the contract unfinished_snapshot_is_ignored"):
        check_snapshot_store(
            lambda path: (
                stores[path].reopened()
                if path in stores
                else stores.setdefault(path, RecoversIncompleteSnapshots())
            ),
            tmp_path,
        )


def test_discarding_store_is_rejected(tmp_path):
    with pytest.raises(AssertionError, match="violates the contract snapshot_is_listed_after_close"):
        check_snapshot_store(lambda path: DiscardSnapshotStore(), tmp_path, durable=False)


def test_every_contract_is_documented():
    for contract in CONTRACTS:
        assert len(contract.__doc__) > 80, contract.__name__


def test_every_contract_is_violated_by_a_broken_store():
    untested = {contract.__name__ for contract in CONTRACTS} - set(BROKEN.values())
    assert untested == {"unfinished_snapshot_is_ignored"}  # This contract has its own test.
