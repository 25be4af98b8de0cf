"""Tests for single-file backups: round trips, corruption and atomic replacement."""

import errno
import gzip
import io
import os
from dataclasses import replace

import pytest

from pyraft import ConfigError, Configuration, SnapshotFailedError
from pyraft.configuration import Server, Suffrage
from pyraft.snapshots import SnapshotMeta
from pyraft.snapshots import backup_file as module
from pyraft.snapshots.backup_file import check_backup, read_backup, save_backup, write_backup

MEMBERS = Configuration((Server("n1", "10.0.0.1:7000"), Server("é\n", "[::1]:7000", Suffrage.NONVOTER)))
STATE = b"the state\n"
META = SnapshotMeta("2-7-backup", 7, 2, MEMBERS, 3, len(STATE))


def written(state=STATE):
    file = io.BytesIO()
    write_backup(replace(META, size=len(state)), io.BytesIO(state), file)
    return file.getvalue()


@pytest.mark.parametrize("state", [b"", STATE, os.urandom(3_000_000)], ids=["empty", "small", "large"])
def test_backup_round_trips(state):
    file = io.BytesIO(written(state))

    meta, reader = read_backup(file)

    assert (meta, reader.read()) == (replace(META, size=len(state)), state)
    file.seek(0)
    assert check_backup(file) == meta


def test_file_format_is_stable():
    assert written() == (
        b"pyraft backup 1\n"
        b'{"index": 7, "term": 2, "members": [{"id": "n1", "address": "10.0.0.1:7000", "suffrage": "voter"}, '
        b'{"id": "\\u00e9\\n", "address": "[::1]:7000", "suffrage": "nonvoter"}], "members_index": 3, "bytes": 10}\n'
        b"the state\n"
        b"\ncrc64 " + written()[-17:]
    )


def test_truncated_or_extended_file_is_rejected():
    intact = written()
    for size in range(len(intact)):
        with pytest.raises(SnapshotFailedError):
            check_backup(io.BytesIO(intact[:size]))
    with pytest.raises(SnapshotFailedError, match="checksum"):
        check_backup(io.BytesIO(intact + b"\n"))


def test_any_flipped_bit_is_rejected():
    intact = written()
    for place in range(len(intact)):
        corrupted = bytearray(intact)
        corrupted[place] ^= 1 << place % 8
        with pytest.raises(SnapshotFailedError):
            check_backup(io.BytesIO(corrupted))


def test_corrupt_state_fails_before_last_bytes_are_returned():
    corrupted = written(bytes(2_000_000)).replace(b"\0\0crc", b"\0\1crc").replace(b"\0\n", b"\1\n")
    _, state = read_backup(io.BytesIO(corrupted))

    read = 0
    with pytest.raises(SnapshotFailedError, match="checksum"):
        while piece := state.read(100_000):
            read += len(piece)
    assert read < 2_000_000


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (b"", "starts with b''"),
        (b"dear diary\n", "starts with b'dear diary"),
        (gzip.compress(b"pyraft backup 1\n", mtime=0), "decompress it first"),
        (b"pyraft backup 2\nwhatever", "reads only backups of version 1"),
        (b"pyraft backup 1\r\n{}", "transfer in text mode"),
        (b"pyraft backup 1\n[]\n", "metadata line is invalid"),
        (bytes(10_000_000), "is not a pyraft backup"),
    ],
)
def test_invalid_backup_is_rejected_with_specific_reason(tmp_path, content, text):
    path = tmp_path / "file"
    path.write_bytes(content)

    with pytest.raises(SnapshotFailedError, match=text) as caught:
        check_backup(path)
    assert str(path) in str(caught.value)


def test_file_opened_in_text_mode_is_rejected(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(written())
    with path.open() as file, pytest.raises(SnapshotFailedError, match="binary mode"):
        check_backup(file)


@pytest.mark.parametrize("name", ["missing", ".", "nul\0"])
def test_unopenable_path_raises_config_error(tmp_path, name):
    with pytest.raises(ConfigError, match="cannot open the backup"):
        check_backup(f"{tmp_path}/{name}")


def test_failed_save_keeps_existing_backup(tmp_path):
    path = tmp_path / "backup"
    save_backup(META, io.BytesIO(STATE), path)
    before = path.read_bytes()

    with pytest.raises(SnapshotFailedError, match="its metadata specifies"):
        save_backup(META, io.BytesIO(STATE[:-1]), str(path))
    with pytest.raises(KeyboardInterrupt):
        save_backup(META, io.BytesIO(STATE), path, check=interrupted)

    assert path.read_bytes() == before == written()
    assert os.listdir(tmp_path) == ["backup"]


def interrupted():
    raise KeyboardInterrupt


def test_a_full_disk_leaves_the_old_file_and_nothing_else(tmp_path, monkeypatch):
    path = tmp_path / "backup"
    path.write_bytes(b"pyraft backup of yesterday")

    def full(file, data):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(module, "_write", full)
    with pytest.raises(SnapshotFailedError, match="No space left"):
        save_backup(META, io.BytesIO(STATE), path)

    assert path.read_bytes() == b"pyraft backup of yesterday"
    assert os.listdir(tmp_path) == ["backup"]


def failing_sync_directory(code):
    """Return a replacement for ``sync_directory`` that fails with errno ``code``."""

    def sync_directory(path):
        raise OSError(code, os.strerror(code))

    return sync_directory


def test_backup_succeeds_where_directory_fsync_is_unsupported(tmp_path, monkeypatch):
    """Examples are virtual machine shared folders and older Windows network shares."""
    monkeypatch.setattr(module, "sync_directory", failing_sync_directory(errno.EINVAL))

    save_backup(META, io.BytesIO(STATE), tmp_path / "backup")

    assert check_backup(tmp_path / "backup") == META


def test_error_says_file_is_unchanged_only_if_it_is(tmp_path, monkeypatch):
    path = tmp_path / "backup"
    path.write_bytes(b"pyraft backup of yesterday")
    monkeypatch.setattr(module, "sync_directory", failing_sync_directory(errno.EIO))

    with pytest.raises(SnapshotFailedError) as failed:
        save_backup(META, io.BytesIO(STATE), path)

    assert ("is unchanged" in str(failed.value)) == (path.read_bytes() == b"pyraft backup of yesterday")


def test_stale_temporary_file_is_removed_and_active_ones_are_kept(tmp_path):
    left, others = tmp_path / "backup.1.unfinished", tmp_path / "backups.1.unfinished"
    left.write_bytes(b"half")
    others.write_bytes(b"half")
    at_work = []

    def look():
        if not at_work:
            at_work.append(True)
            save_backup(META, io.BytesIO(STATE), tmp_path / "backup")

    save_backup(META, io.BytesIO(STATE), tmp_path / "backup", check=look)

    assert sorted(os.listdir(tmp_path)) == ["backup", "backups.1.unfinished"]


def test_target_that_is_not_a_regular_file_is_rejected(tmp_path):
    for name in (tmp_path, "/dev/null"):
        with pytest.raises(ConfigError, match="not a regular file"):
            save_backup(META, io.BytesIO(STATE), name)
    assert not os.path.isfile("/dev/null")


@pytest.mark.parametrize("content", [b"SQLite format 3\0" + bytes(100), b"x", b"pyraft backups are here\n"])
def test_file_that_is_not_a_backup_is_not_replaced(tmp_path, content):
    (tmp_path / "app.db").write_bytes(content)

    with pytest.raises(ConfigError, match="not a backup. Choose another name"):
        save_backup(META, io.BytesIO(STATE), tmp_path / "app.db")

    assert [path.read_bytes() for path in tmp_path.iterdir()] == [content]


@pytest.mark.parametrize("content", [b"", b"pyraft b", b"pyraft backup 2\ndamaged"])
def test_empty_file_or_damaged_backup_is_replaced(tmp_path, content):
    (tmp_path / "backup").write_bytes(content)

    save_backup(META, io.BytesIO(STATE), tmp_path / "backup")

    assert check_backup(tmp_path / "backup").index == META.index


def test_saving_through_symlink_keeps_the_link(tmp_path):
    (tmp_path / "latest").symlink_to("monday")

    save_backup(META, io.BytesIO(STATE), tmp_path / "latest")

    assert (tmp_path / "latest").is_symlink()
    assert check_backup(tmp_path / "monday") == META


def test_a_concurrent_backup_does_not_remove_a_file_that_is_about_to_be_locked(tmp_path, monkeypatch):
    def lock_after_another_backup(fd):
        monkeypatch.undo()
        save_backup(META, io.BytesIO(STATE), tmp_path / "backup")
        return module._lock(fd)

    monkeypatch.setattr(module, "_lock", lock_after_another_backup)
    save_backup(META, io.BytesIO(STATE), tmp_path / "backup")

    assert [file.read_bytes() for file in tmp_path.iterdir()] == [written()]
