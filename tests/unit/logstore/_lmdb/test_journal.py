"""Sector-level tests of the journal under power loss and corruption."""

import fcntl
import itertools
import os
import random
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest

from pyraft.logstore._lmdb import journal
from pyraft.logstore._lmdb.journal import BLOCK, SECTOR, Journal, JournalCorruptError

IDENTITY = 0x1234_5678_9ABC_DEF0
CONTENT = SECTOR - 12
SIZE = 16 * BLOCK


@pytest.fixture(autouse=True)
def small(monkeypatch):
    monkeypatch.setattr(journal, "FILE_BYTES", SIZE)


@pytest.fixture
def path(tmp_path):
    journal.create(tmp_path / "journal", IDENTITY)
    return tmp_path / "journal"


def opened(path, epoch=1, identity=IDENTITY):
    return Journal(path, identity, epoch, sync=False)


def reopened(path, epoch=1):
    """Reopen the journal and return the recovered records."""
    found = opened(path, epoch)
    found.close()
    return found.records


def append(journal, record):
    journal.append(record)


def tear(path, record, sectors, epoch=1):
    """Append ``record``, simulating a power loss in which only ``sectors`` reach the disk."""
    unfinished = opened(path, epoch)
    kept = []
    unfinished._write = lambda blocks, at: kept.append((blocks, at))
    append(unfinished, record)
    unfinished.close()
    ((blocks, at),) = kept
    with path.open("r+b") as file:
        for sector in sectors:
            file.seek(at + sector * SECTOR)
            file.write(blocks[sector * SECTOR :][:SECTOR])


def record_of(sectors, seed=1):
    """Return a record that fills exactly ``sectors`` sectors."""
    return random.Random(seed).randbytes(sectors * CONTENT - 4)


def test_records_are_recovered_in_order(path):
    records = [b"one", record_of(1), record_of(2), b"", record_of(9), b"x" * (CONTENT - 3)]
    first = opened(path)
    for record in records[:3]:
        append(first, record)
    first.close()
    second = opened(path)
    assert second.records == records[:3]
    for record in records[3:]:
        append(second, record)
    second.close()

    assert reopened(path) == records


def test_space_is_reclaimed_in_next_epoch(path):
    file = opened(path)
    count = 0
    while file.can_fit(100):
        append(file, b"a" * 100)
        count += 1
    assert count == SIZE // BLOCK - 1
    assert file.used == SIZE - BLOCK

    file.start_epoch(2)
    assert file.can_fit(100)
    append(file, b"later")
    file.close()
    assert reopened(path, epoch=2) == [b"later"]


def test_record_may_fill_journal_exactly(path, monkeypatch):
    monkeypatch.setattr(journal, "MAX_RECORD_BYTES", SIZE)
    room = (SIZE - BLOCK) // SECTOR * CONTENT - 4
    file = opened(path)
    assert file.can_fit(room) and not file.can_fit(room + 1)
    append(file, b"r" * room)
    assert not file.can_fit(0)
    file.close()
    assert reopened(path) == [b"r" * room]


def test_oversized_record_does_not_fit(path):
    file = opened(path)
    assert not file.can_fit(journal.MAX_RECORD_BYTES + 1)
    file.close()


@pytest.mark.skipif(sys.platform == "darwin", reason="on macOS, the journal uses F_FULLFSYNC instead")
def test_sync_journal_is_opened_with_o_dsync(path):
    for sync in (True, False):
        file = Journal(path, IDENTITY, 1, sync)
        assert bool(fcntl.fcntl(file._fd, fcntl.F_GETFL) & os.O_DSYNC) is sync
        file.close()


def test_on_macos_each_record_is_flushed_after_it_is_written(path, monkeypatch):
    flushed = []
    monkeypatch.setattr(journal, "sys", SimpleNamespace(platform="darwin"))
    monkeypatch.setattr(
        journal, "sync_file", lambda fd: flushed.append(journal.read_records(path, IDENTITY, 1))
    )
    with closing(Journal(path, IDENTITY, 1, sync=True)) as file:
        file.append(b"one")
        assert flushed == [[b"one"]]


# Power loss


@pytest.mark.parametrize("before", [[], [b"acknowledged", record_of(3, seed=9)]])
@pytest.mark.parametrize("stale", [False, True], ids=["on blank sectors", "on an older epoch"])
def test_acknowledged_records_survive_any_torn_write(path, before, stale):
    if stale:
        old = opened(path)
        while old.can_fit(100):
            append(old, b"older" * 20)
        old.close()
    epoch = 2
    file = opened(path, epoch)
    for record in before:
        append(file, record)
    file.close()
    content = path.read_bytes()
    record = record_of(5)
    for count in range(6):
        for sectors in itertools.combinations(range(5), count):
            path.write_bytes(content)
            tear(path, record, sectors, epoch)

            assert reopened(path, epoch) == before + [record] * (count == 5)
            file = opened(path, epoch)
            append(file, b"later")
            file.close()
            assert reopened(path, epoch) == before + [record] * (count == 5) + [b"later"]


def test_two_torn_records_do_not_combine_into_one(path):
    """The sectors left by the first record have the same tags as those of the second."""
    first, second = record_of(4, seed=1), record_of(4, seed=2)
    tear(path, first, [1, 2])
    tear(path, second, [0, 3])
    assert reopened(path) == []


def test_torn_sectors_are_erased_on_recovery(path):
    new = path.read_bytes()
    tear(path, record_of(20), [0, 5, 17])
    assert reopened(path) == []
    assert path.read_bytes() == new


def test_recovery_tolerates_torn_erase(path):
    new = path.read_bytes()
    tear(path, record_of(9), [0, 5, 8])
    for sector in (8, 0):
        with path.open("r+b") as file:
            file.seek(BLOCK + sector * SECTOR)
            file.write(new[-SECTOR:])
        content = path.read_bytes()
        assert reopened(path) == []
        path.write_bytes(content)
    assert reopened(path) == []
    assert path.read_bytes() == new


def test_blocks_of_acknowledged_records_are_never_rewritten(path):
    file = opened(path)
    written = []
    write = file._write
    file._write = lambda blocks, at: (written.append((at, len(blocks))), write(blocks, at))
    for size in (0, 1, 500, 504, 4000, 5000, 1):
        file.append(b"x" * size)
    file.close()

    end = BLOCK
    for at, size in written:
        assert (at, size % BLOCK) == (end, 0)
        end += size


# Corruption


def test_flipped_bit_is_detected_or_harmless(path):
    records = [b"first", record_of(2), record_of(10)]
    file = opened(path)
    for record in records:
        append(file, record)
    file.close()
    healthy = path.read_bytes()
    sector_edges = [*range(64), *range(CONTENT - 4, SECTOR)]  # lengths, data, checksums and tags
    for at in (sector * SECTOR + place for sector in range(7 * BLOCK // SECTOR) for place in sector_edges):
        corrupted = bytearray(healthy)
        corrupted[at] ^= 1 << at % 8
        path.write_bytes(corrupted)
        try:
            assert reopened(path) == records, at
        except JournalCorruptError:
            continue


@pytest.mark.parametrize("sector", range(10))
@pytest.mark.parametrize("garbage", ["random", "zeros at its end", "zeros in its middle"])
def test_garbage_sector_in_last_record_is_corruption(path, sector, garbage):
    file = opened(path)
    append(file, record_of(10))
    file.close()
    content = bytearray(path.read_bytes())
    begin = BLOCK + sector * SECTOR
    if garbage == "random":
        content[begin : begin + SECTOR] = random.Random(sector).randbytes(SECTOR)
    elif garbage == "zeros at its end":
        content[begin + 450 : begin + SECTOR] = bytes(SECTOR - 450)
    else:
        content[begin + 100 : begin + 200] = bytes(100)
    path.write_bytes(content)
    with pytest.raises(
        JournalCorruptError, match=f"sector {8 + sector} belongs neither to record 0 nor to an older record"
    ):
        opened(path)


def test_missing_middle_record_is_detected(path):
    file = opened(path)
    for record in (b"one", b"two", b"three"):
        append(file, record)
    file.close()
    with path.open("r+b") as changed:
        changed.seek(2 * BLOCK)
        changed.write(path.read_bytes()[-BLOCK:])
    with pytest.raises(JournalCorruptError, match="record 1 is corrupt, but later records exist"):
        opened(path)


@pytest.mark.parametrize("lost", [range(3), range(2, 3)], ids=["all", "the last"])
def test_zeroed_records_are_detected(path, lost):
    file = opened(path)
    for record in (b"one", b"two", b"three"):
        append(file, record)
    file.close()
    with path.open("r+b") as changed:
        for block in lost:
            changed.seek(BLOCK + block * BLOCK)
            changed.write(bytes(BLOCK))
    with pytest.raises(JournalCorruptError, match="belongs neither to record"):
        opened(path)


def test_version_1_journal_with_zeroed_free_space_is_usable(path):
    file = opened(path)
    append(file, b"one")
    file.close()
    new = path.read_bytes()
    title = journal._HEADER.pack(b"pyraft journal 1", IDENTITY, SIZE, 0)[:-4]
    title += journal.crc32(title).to_bytes(4, "little")
    path.write_bytes((title.ljust(BLOCK, b"\0") + new[BLOCK : BLOCK + SECTOR]).ljust(SIZE, b"\0"))

    assert reopened(path) == [b"one"]
    file = opened(path)
    append(file, b"two")
    file.close()
    assert reopened(path) == [b"one", b"two"]

    path.write_bytes(path.read_bytes().replace(b"two", b"tw0"))
    with pytest.raises(JournalCorruptError):  # Only zeros are free space.
        opened(path)


def test_database_older_than_journal_is_detected(path):
    file = opened(path)
    append(file, b"of the first epoch")
    file.start_epoch(2)
    append(file, b"of the second")
    file.close()
    with pytest.raises(JournalCorruptError, match="ahead of the database"):
        opened(path, epoch=1)


def test_records_from_previous_epoch_are_ignored(path):
    file = opened(path)
    for record in (b"one", b"two"):
        append(file, record)
    file.start_epoch(2)
    file.close()
    assert reopened(path, epoch=2) == []

    file = opened(path, epoch=2)
    append(file, b"later")
    file.close()
    assert reopened(path, epoch=2) == [b"later"]


@pytest.mark.parametrize(
    ("change", "finding"),
    [
        (lambda path: path.unlink(), "missing"),
        (lambda path: path.write_bytes(b""), "truncated"),
        (lambda path: os.truncate(path, SIZE - 1), f"{SIZE - 1} bytes instead of {SIZE}"),
        (lambda path: os.truncate(path, SIZE + 1), f"{SIZE + 1} bytes instead of {SIZE}"),
        (lambda path: path.write_bytes(bytes(SIZE)), "does not start with a valid journal header"),
        (lambda path: journal.create(path, IDENTITY + 1), "a different store"),
    ],
    ids=["missing", "empty", "cut off", "longer", "zeros", "foreign"],
)
def test_invalid_journal_file_is_rejected(path, change, finding):
    change(path)
    with pytest.raises(JournalCorruptError, match=finding):
        opened(path)
    with pytest.raises(JournalCorruptError if path.exists() else OSError):
        journal.read_records(path, IDENTITY, 1)


def test_short_write_raises_error(path, monkeypatch):
    file = opened(path)
    monkeypatch.setattr(os, "pwrite", lambda fd, data, at: len(data) - 1)
    with pytest.raises(OSError, match="only 4095 of 4096"):
        append(file, b"x")
    monkeypatch.undo()
    file.close()
    file.close()


def test_record_length_beyond_file_is_corruption(path):
    blocks = journal._encode_sectors(
        (10**6).to_bytes(4, "little") + b"x", journal._seed(IDENTITY), journal._tag(1, 0)
    )
    with path.open("r+b") as file:
        file.seek(BLOCK)
        file.write(blocks)
    with pytest.raises(JournalCorruptError, match="record 0 is longer than the file"):
        opened(path)


def test_a_block_from_the_journal_of_another_store_is_not_taken_for_a_record(path):
    journal.create(other := path.with_name("other"), IDENTITY + 1)
    with closing(opened(other, identity=IDENTITY + 1)) as foreign:
        append(foreign, b"foreign")
    with path.open("r+b") as file:
        file.seek(BLOCK)
        file.write(other.read_bytes()[BLOCK : 2 * BLOCK])

    with pytest.raises(JournalCorruptError):
        reopened(path)
