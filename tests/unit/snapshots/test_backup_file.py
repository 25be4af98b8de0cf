"""A backup in one file: what is in there comes out, and what is damaged is refused."""

from __future__ import annotations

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
def test_what_was_written_is_read(state):
    file = io.BytesIO(written(state))

    meta, reader = read_backup(file)

    assert (meta, reader.read()) == (replace(META, size=len(state)), state)
    file.seek(0)
    assert check_backup(file) == meta


def test_its_form_stays_as_it_is():
    assert written() == (
        b"pyraft backup 1\n"
        b'{"index": 7, "term": 2, "members": [{"id": "n1", "address": "10.0.0.1:7000", "suffrage": "voter"}, '
        b'{"id": "\\u00e9\\n", "address": "[::1]:7000", "suffrage": "nonvoter"}], "members_index": 3, "bytes": 10}\n'
        b"the state\n"
        b"\ncrc64 " + written()[-17:]
    )


def test_a_file_that_is_cut_off_anywhere_or_goes_on_is_refused():
    whole = written()
    for size in range(len(whole)):
        with pytest.raises(SnapshotFailedError):
            check_backup(io.BytesIO(whole[:size]))
    with pytest.raises(SnapshotFailedError, match="checksum"):
        check_backup(io.BytesIO(whole + b"\n"))


def test_a_flipped_bit_anywhere_is_refused():
    whole = written()
    for place in range(len(whole)):
        damaged = bytearray(whole)
        damaged[place] ^= 1 << place % 8
        with pytest.raises(SnapshotFailedError):
            check_backup(io.BytesIO(damaged))


def test_the_last_bytes_of_a_damaged_state_are_not_given_out():
    damaged = written(bytes(2_000_000)).replace(b"\0\0crc", b"\0\1crc").replace(b"\0\n", b"\1\n")
    _, state = read_backup(io.BytesIO(damaged))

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
def test_what_is_no_backup_is_refused_by_what_it_is(tmp_path, content, text):
    path = tmp_path / "file"
    path.write_bytes(content)

    with pytest.raises(SnapshotFailedError, match=text) as caught:
        check_backup(path)
    assert str(path) in str(caught.value)


def test_a_file_that_was_opened_as_text_is_refused(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(written())
    with path.open() as file, pytest.raises(SnapshotFailedError, match="binary mode"):
        check_backup(file)


@pytest.mark.parametrize("name", ["missing", ".", "nul\0"])
def test_what_cannot_be_opened_is_the_callers_mistake(tmp_path, name):
    with pytest.raises(ConfigError, match="cannot open the backup"):
        check_backup(f"{tmp_path}/{name}")


def test_a_file_is_replaced_only_by_a_whole_one(tmp_path):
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
    path.write_bytes(b"of yesterday")

    def full(file, data):
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(module, "_write", full)
    with pytest.raises(SnapshotFailedError, match="No space left"):
        save_backup(META, io.BytesIO(STATE), path)

    assert path.read_bytes() == b"of yesterday"
    assert os.listdir(tmp_path) == ["backup"]


def folders_that_answer(code):
    """To whoever wants their names to be durable."""

    def sync_directory(path):
        raise OSError(code, os.strerror(code))

    return sync_directory


def test_a_disk_whose_folders_cannot_be_flushed_takes_a_backup(tmp_path, monkeypatch):
    """As those that a virtual machine shares with its host, and old ones of Windows servers."""
    monkeypatch.setattr(module, "sync_directory", folders_that_answer(errno.EINVAL))

    save_backup(META, io.BytesIO(STATE), tmp_path / "backup")

    assert check_backup(tmp_path / "backup") == META


def test_who_reads_that_the_old_file_is_there_finds_it(tmp_path, monkeypatch):
    path = tmp_path / "backup"
    path.write_bytes(b"of yesterday")
    monkeypatch.setattr(module, "sync_directory", folders_that_answer(errno.EIO))

    with pytest.raises(SnapshotFailedError) as failed:
        save_backup(META, io.BytesIO(STATE), path)

    assert ("is unchanged" in str(failed.value)) == (path.read_bytes() == b"of yesterday")


def test_what_a_killed_process_has_left_goes_and_what_another_one_writes_stays(tmp_path):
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


def test_a_name_that_is_no_file_is_refused(tmp_path):
    for name in (tmp_path, "/dev/null"):
        with pytest.raises(ConfigError, match="not a regular file"):
            save_backup(META, io.BytesIO(STATE), name)
    assert not os.path.isfile("/dev/null")


def test_a_link_goes_on_pointing_to_the_file(tmp_path):
    (tmp_path / "latest").symlink_to("monday")

    save_backup(META, io.BytesIO(STATE), tmp_path / "latest")

    assert (tmp_path / "latest").is_symlink()
    assert check_backup(tmp_path / "monday") == META
