"""The disk model keeps what was synced, and can lose everything else."""

from random import Random

import pytest

from tests.e2e.power_loss.cuts import LOSSES, choose_moments, cut_at
from tests.e2e.power_loss.disk import PAGE, SECTOR, Disk, Loss, differences
from tests.e2e.power_loss.history import History
from tests.e2e.power_loss.recorder import Kind, Record

OLD, NEW, HOLE = b"o" * PAGE, b"n" * PAGE, bytes(PAGE)
SYNC, FAILED_SYNC = Record(Kind.SYNC, "/f"), Record(Kind.FAILED_SYNC, "/f")
SYNC_DIRECTORY = Record(Kind.SYNC, "")


def write(data, offset=0):
    return Record(Kind.WRITE, "/f", data, offset)


def played(content, *records):
    disk = Disk({} if content is None else {"f": content})
    for record in records:
        disk.play(record)
    return disk


def outcomes(content, *records, unit=PAGE):
    disk, random = played(content, *records), Random(0)
    return {disk.cut(Loss(0.5, unit), random).get("f") for _ in range(300)}


def test_unsynced_pages_survive_in_any_combination():
    assert outcomes(OLD * 2, write(NEW * 2)) == {OLD + OLD, OLD + NEW, NEW + OLD, NEW + NEW}


def test_a_page_tears_only_between_sectors():
    old, new = OLD[:SECTOR], NEW[:SECTOR]
    assert outcomes(old * 2, write(new * 2), unit=SECTOR) == {old + old, old + new, new + old, new + new}


def test_any_version_of_a_page_can_survive():
    assert outcomes(b"a", write(b"b"), write(b"c")) == {b"a", b"b", b"c"}


def test_the_size_can_survive_without_the_data():
    assert outcomes(OLD, write(NEW, PAGE)) == {OLD, OLD + HOLE, OLD + NEW}


def test_a_truncation_needs_a_sync():
    assert outcomes(OLD, Record(Kind.TRUNCATE, "/f")) == {OLD, b""}


def test_a_synchronous_write_stores_only_its_own_pages():
    found = outcomes(OLD * 3, write(NEW * 3), SYNC._replace(offset=PAGE, length=PAGE))
    assert found == {first + NEW + last for first in (OLD, NEW) for last in (OLD, NEW)}


def test_a_new_file_needs_a_successful_sync_of_its_directory():
    records = [Record(Kind.CREATE, "/f"), write(NEW), SYNC]
    assert outcomes(None, *records, Record(Kind.FAILED_SYNC, "")) == {None, NEW}
    assert outcomes(None, *records, SYNC_DIRECTORY) == {NEW}


def test_a_removed_file_can_return():
    assert outcomes(OLD, Record(Kind.REMOVE, "/f")) == {OLD, None}


def test_a_rename_is_atomic_but_does_not_sync_the_data():
    written = [Record(Kind.CREATE, "/t"), Record(Kind.WRITE, "/t", NEW)]
    rename = Record(Kind.RENAME, "/f", b"/t")
    assert outcomes(OLD, *written, Record(Kind.SYNC, "/t"), rename) == {OLD, NEW}
    assert outcomes(OLD, *written, rename, SYNC_DIRECTORY) == {b"", HOLE, NEW}


def test_pages_of_a_failed_sync_are_readable_but_no_later_sync_stores_them():
    records = [write(NEW * 2), FAILED_SYNC, write(NEW, 2 * PAGE), SYNC]
    assert played(OLD, *records).visible() == {"f": NEW * 3}
    assert outcomes(OLD, *records) == {OLD + HOLE + NEW}


def test_rewriting_one_byte_after_a_failed_sync_stores_its_whole_page():
    assert outcomes(OLD * 2, write(NEW * 2), FAILED_SYNC, write(b"n"), SYNC) == {NEW + OLD}


@pytest.mark.parametrize("seed", range(10))
def test_the_model_agrees_with_a_real_file(seed, tmp_path):
    random, disk = Random(seed), played(b"")
    with (tmp_path / "f").open("wb", buffering=0) as file:
        for _ in range(100):
            offset, data = random.randrange(3 * PAGE), random.randbytes(random.randrange(2 * PAGE))
            record = random.choice([write(data, offset), Record(Kind.TRUNCATE, "/f", offset=offset), SYNC])
            disk.play(record)
            file.seek(offset)
            file.write(record.data)
            if record.kind is Kind.TRUNCATE:
                file.truncate()
            loss = random.choice(LOSSES) if record is SYNC else Loss(1)
            assert disk.cut(loss, random) == disk.visible() == {"f": (tmp_path / "f").read_bytes()}


def test_each_cut_requires_the_writes_that_were_acknowledged_before_it():
    records, tree = [write(NEW), Record(Kind.NOTE, "acknowledged", b"[[1, 7]]"), SYNC], {"f": OLD}
    assert sorted(choose_moments(tree, records, 9, Random(0))) == [2, 3]
    cuts = [cut_at(tree, History(), records, moment, Loss(0), Random(0)) for moment in (1, 2, 3)]
    assert [(cut.tree["f"], cut.history.positions) for cut in cuts] == [
        (OLD, {}),
        (OLD, {1: 7}),
        (NEW, {1: 7}),
    ]


def test_unrecorded_changes_are_found():
    assert list(differences({"d": {"a": OLD, "b": OLD}}, {"d": {"a": NEW, "b": OLD}, "e": {}})) == [
        "/d/a",
        "/e",
    ]
