"""The names in the folder of ``pyraft backup --keep``, and the choice of the files to delete."""

import io
from dataclasses import replace
from math import inf
from random import Random

import pytest

from pyraft.cli.backup_folder import BackupName, choose_name, choose_old, list_names, seconds_from_nearest
from pyraft.configuration import Configuration, Server
from pyraft.core.rules.log_checksum import LogChecksums, PrefixChecksum, encode_checksums, restore_prefix
from pyraft.snapshots.backup_file import save_backup
from pyraft.snapshots.base import SnapshotMeta

NOW = 1_800_000_000  # 2027-01-15 08:00:00


def meta(index, cluster=0xABC, restored=0):
    prefixes = [PrefixChecksum(2, 2, cluster)]
    if restored:
        prefixes.append(restore_prefix(prefixes, restored, 2))
    lineage = encode_checksums(LogChecksums(0, tuple(prefixes)))
    return SnapshotMeta("id", index, 2, Configuration((Server("n1", "a:1"),)), 1, 0, lineage=lineage)


def name(index, now=NOW, **options):
    return choose_name(meta(index, **options), [], now)


def test_a_name_has_the_time_the_cluster_the_restore_and_the_index():
    assert str(name(70, restored=9)) == "20270115T080000Z-00000abc-9-70.backup"


def test_a_restore_that_the_member_missed_is_taken_from_the_files_of_its_cluster():
    names = [name(30, restored=20), name(60, restored=50), name(45, cluster=1, restored=40)]

    assert [choose_name(meta(index), names, NOW).start for index in (19, 20, 49, 70)] == [0, 20, 20, 50]
    assert choose_name(meta(70, restored=65), names, NOW).start == 65


def test_clusters_without_an_id_differ_by_their_members():
    first = replace(meta(5), lineage=b"")
    second = replace(first, configuration=Configuration((Server("n1", "b:1"),)))
    own, later, other = (choose_name(each, [], NOW) for each in (first, replace(first, index=9), second))

    assert own.is_in_series(later) and not own.is_in_series(other)


@pytest.mark.parametrize(("keep", "indexes"), [(1, [8, 9, 10]), (2, [8, 9]), (3, [8]), (4, []), (99, [])])
def test_only_earlier_states_of_the_same_history_are_old_whatever_the_clock_says(keep, indexes):
    own = name(11)
    series = [name(index, NOW - index * 1000 * (-1) ** index) for index in (9, 12, 8, 10)]
    others = [name(3, cluster=1), name(4, restored=3)]

    assert [each.last_index for each in choose_old(own, [own, *series, *others], keep)] == indexes


def test_runs_that_overlap_in_any_order_leave_the_newest_files():
    random = Random(1)
    for _ in range(300):
        keep, folder = random.randint(1, 3), set()
        runs = [name(random.randint(5, 9), NOW + random.randint(-2, 2)) for _ in range(5)]

        def steps(own, keep=keep, folder=folder):
            yield folder.add(own)
            yield (listed := list(folder))
            for old in choose_old(own, listed, keep):
                yield folder.discard(old)

        pending = [steps(own) for own in runs]
        while pending:
            if next(run := random.choice(pending), "ended") == "ended":
                pending.remove(run)
        assert folder >= set(sorted(set(runs))[-keep:])


def test_the_age_is_that_of_the_nearest_file_in_the_series():
    own, others = name(20), [name(19, cluster=1), BackupName(9, "99999999T999999Z", "00000abc", 0)]

    assert seconds_from_nearest(own, others, NOW) == inf
    assert seconds_from_nearest(own, [*others, name(10, NOW - 50), name(11, NOW + 9000)], NOW) == 50
    assert seconds_from_nearest(own, [name(10, NOW - 50), name(11, NOW + 7)], NOW) == -7


def test_a_file_counts_only_if_its_name_and_its_header_agree(tmp_path):
    def save(file, state):
        save_backup(state, io.BytesIO(), tmp_path / str(file))

    for index in 10, 9:
        save(name(index), meta(index))
    for copy in f"{name(1)}.gz", f"keep-{name(1)}", str(name(1)).replace("-1.", "-01."), "today.backup":
        save(copy, meta(1))
    save(name(2), meta(3))
    save(name(4), meta(4, cluster=1))
    (tmp_path / str(name(5))).write_bytes(b"encrypted in place")
    (tmp_path / str(name(6))).mkdir()
    (tmp_path / str(name(1))).symlink_to("today.backup")

    assert list_names(tmp_path) == [name(9), name(10)]
