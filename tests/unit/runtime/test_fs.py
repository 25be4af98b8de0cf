"""What makes bytes and names survive a power cut, and which disks cannot promise it."""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import re
from pathlib import Path

import pytest

import pyraft
from pyraft import StorageError
from pyraft.logstore import LMDBStore
from pyraft.runtime import fs
from pyraft.runtime import fs as mounts


@pytest.fixture
def mac(monkeypatch):
    """The calls of F_FULLFSYNC, on a system that has it."""
    calls = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", lambda fd, what: calls.append((fd, what)))
    return calls


def test_on_a_mac_files_and_directories_are_flushed_to_the_platter(mac, monkeypatch, tmp_path):
    monkeypatch.setattr(os, "fsync", None)  # which only hands the bytes to the disk there

    fs.write_durably(tmp_path / "file", b"content")

    assert [what for _, what in mac] == [51, 51]  # the file, and the directory that names it


@pytest.mark.parametrize(("code", "is_refused"), [(errno.ENOTSUP, False), (errno.EIO, True)])
def test_a_disk_that_knows_no_full_flush_gets_the_other_and_one_that_fails_is_an_error(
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


def test_nobody_flushes_in_another_way():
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
def test_the_mount_table_says_which_file_system_a_path_is_on(path, kind):
    assert mounts.file_system_of(path, MOUNTS) == kind


def test_a_table_that_says_nothing_is_no_reason_to_warn(monkeypatch, tmp_path):
    assert mounts.file_system_of("/x", "garbage\n\n1 2 3") is None
    monkeypatch.setattr(mounts, "_MOUNTS", tmp_path / "missing")
    assert mounts.network_file_system(tmp_path) is None


@pytest.mark.parametrize(("kind", "lines"), [("nfs4", 1), ("9p", 1), ("cifs", 1), ("ext4", 0)])
def test_a_store_on_a_network_file_system_says_what_that_means(monkeypatch, tmp_path, caplog, kind, lines):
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
def test_an_error_of_the_disk_names_the_place_and_what_to_do(code, remedy):
    with pytest.raises(StorageError) as caught, fs.disk_errors("cannot open /srv/n1"):
        raise OSError(code, os.strerror(code))

    text = str(caught.value)
    assert text.startswith("cannot open /srv/n1: ")
    assert f". {remedy}" in text
