"""An I/O error is not corruption, so a service manager restarts the server. Lost files are."""

import errno
import shutil
from itertools import count

import pytest

from pyraft import Config, Raft, StorageError
from pyraft.cli.serve import exit_code
from pyraft.snapshots._file import meta
from pyraft.store import Store
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT


def open_server(path):
    transport, config = InmemTransport(InmemNetwork(), "n1"), Config(trailing_logs=0)
    return Raft.open(path, id="n1", fsm=Store(), transport=transport, bootstrap={"n1": "n1"}, config=config)


@pytest.mark.parametrize("snapshots", [1, 2])
def test_one_failed_read_of_a_snapshot_at_startup(tmp_path, monkeypatch, snapshots):
    with open_server(tmp_path) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        for _ in range(snapshots):
            raft.barrier().result(WAIT_TIMEOUT)
            raft.snapshot().result(WAIT_TIMEOUT)
    open_file, codes = meta.FileIO, set()

    def fail_once(path):
        if next(calls) == failing:
            raise OSError(errno.EIO, "Input/output error")
        return open_file(path)

    monkeypatch.setattr(meta, "FileIO", fail_once)
    for failing in count():
        calls = count()
        try:
            with open_server(tmp_path):
                if next(calls) <= failing:
                    break
        except StorageError as error:
            codes.add(exit_code(error))
    assert codes == {1}


def test_a_server_whose_directory_was_deleted_is_not_restarted(tmp_path):
    with open_server(tmp_path / "data") as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
        # Remove it in one step, so that the server can neither add a file to it nor find a part of it.
        shutil.rmtree((tmp_path / "data").rename(tmp_path / "deleted"), ignore_errors=True)
        raft.wait_stopped(WAIT_TIMEOUT)
        assert exit_code(raft.failure) == 5
