"""Tests for durable file writes, network file system detection and disk error messages."""

import errno
import fcntl
import logging
import os
import re
from pathlib import Path

import pytest

import pyraft
from pyraft import StorageError
from pyraft._util import fs
from pyraft._util import fs as mounts
from pyraft.logstore import LMDBStore


@pytest.fixture
def mac(monkeypatch):
    """Simulate macOS and return the list of F_FULLFSYNC calls."""
    calls = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda fd, what: calls.append((fd, what)))
    return calls


def test_macos_uses_fullfsync_for_files_and_directories(mac, monkeypatch, tmp_path):
    monkeypatch.setattr(os, "fsync", None)  # on macOS, fsync does not flush the drive's cache

    fs.write_durably(tmp_path / "file", b"content")

    assert [what for _, what in mac] == [51, 51]  # the file and its directory


@pytest.mark.parametrize(("code", "is_refused"), [(errno.ENOTSUP, False), (errno.EIO, True)])
def test_unsupported_fullfsync_falls_back_but_io_error_is_raised(
    mac, monkeypatch, tmp_path, code, is_refused
):
    synced = []

    def fail(fd, what):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)

    if is_refused:
        with pytest.raises(OSError, match="Input/output"):
            fs.sync_file(7)
    else:
        fs.sync_file(7)
    assert synced == ([] if is_refused else [7])


def test_only_fs_module_calls_fsync():
    package = Path(pyraft.__file__).parent
    found = [
        path.name for path in package.rglob("*.py") if re.search(r"os\.f(data)?sync\(", path.read_text())
    ]

    assert found == ["fs.py"]


MOUNTS = r"""22 28 0:21 / /proc rw,relatime - proc proc rw
28 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
40 28 0:50 / /srv rw,relatime shared:7 master:2 - nfs4 files:/srv rw,vers=4.2
41 40 8:1 / /srv/local rw,relatime - xfs /dev/sda1 rw
42 28 0:51 / /mnt/two\040words rw - cifs //files/share rw
43 28 0:52 / /mnt/hidden rw - ext4 /dev/sdb rw
44 28 0:53 / /mnt/hidden rw - fuse.sshfs me@there: rw
"""


@pytest.mark.parametrize(
    ("path", "kind"),
    {
        "/var/lib/n1": "ext4",
        "/srv": "nfs4",
        "/srv/data/n1": "nfs4",
        "/srv2/n1": "ext4",
        "/srv/local/n1": "xfs",
        "/mnt/two words/n1": "cifs",
        "/mnt/hidden/n1": "fuse.sshfs",
    }.items(),
)
def test_file_system_type_is_read_from_mount_table(path, kind):
    assert mounts.file_system_type(path, MOUNTS) == kind


def test_unreadable_mount_table_gives_no_warning(monkeypatch, tmp_path):
    assert mounts.file_system_type("/x", "garbage\n\n1 2 3") is None
    monkeypatch.setattr(mounts, "_MOUNTS", tmp_path / "missing")
    assert mounts.network_file_system(tmp_path) is None


@pytest.mark.parametrize(("kind", "lines"), [("nfs4", 1), ("9p", 1), ("cifs", 1), ("ext4", 0)])
def test_store_warns_on_network_file_system(monkeypatch, tmp_path, caplog, kind, lines):
    table = tmp_path / "mountinfo"
    table.write_text(
        f"28 1 254:0 / / rw - ext4 /dev/vda rw\n29 28 0:50 / {tmp_path.resolve()} rw - {kind} files:/ rw\n"
    )
    monkeypatch.setattr(mounts, "_MOUNTS", table)

    with caplog.at_level(logging.WARNING, "pyraft"):
        LMDBStore(tmp_path / "n1", sync=False).close()

    warnings = [record.getMessage() for record in caplog.records]
    assert len(warnings) == lines
    assert all(str(tmp_path / "n1") in text and kind in text for text in warnings)


REMEDIES = {
    errno.ENOSPC: "Free up space",
    errno.EACCES: "Give the user that runs this process",
    errno.EMFILE: "Raise the limit on open files",
    errno.EIO: "Check the kernel log",
}


@pytest.mark.parametrize(("code", "remedy"), REMEDIES.items())
def test_disk_error_includes_path_and_advice(code, remedy):
    with pytest.raises(StorageError) as caught, fs.disk_errors("cannot open /srv/n1"):
        raise OSError(code, os.strerror(code))

    text = str(caught.value)
    assert text.startswith("cannot open /srv/n1: ")
    assert f". {remedy}" in text
