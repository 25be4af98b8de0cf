"""Tests for a snapshot directory that belongs to another cluster, such as after swapped mounts."""

from __future__ import annotations

import pytest

from pyraft import CorruptStoreError, Raft
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Recorder, config


def start(directory, fsm):
    """Open a single-server cluster."""
    transport = InmemTransport(InmemNetwork(), "n1:1")
    return Raft.open(
        directory,
        id="n1",
        fsm=fsm,
        transport=transport,
        bootstrap={"n1": "n1:1"},
        config=config(SINGLE_SERVER_TIMEOUT),
    )


def write(directory, commands):
    with start(directory, Recorder()) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        for command in commands:
            raft.apply(command).result(WAIT_TIMEOUT)
        raft.snapshot().result(WAIT_TIMEOUT)
        raft.apply(b"behind the snapshot").result(WAIT_TIMEOUT)


@pytest.mark.parametrize("others", [3, 5, 40], ids=["shorter", "equal", "longer than the log"])
def test_foreign_snapshots_do_not_replace_state(tmp_path, others):
    ours = [b"ours %d" % number for number in range(5)]
    write(tmp_path / "ours", ours)
    write(tmp_path / "others", [b"theirs"] * others)
    (tmp_path / "ours" / "snapshots").rename(tmp_path / "right")
    (tmp_path / "others" / "snapshots").rename(tmp_path / "ours" / "snapshots")

    with pytest.raises(
        CorruptStoreError, match=r"different clusters.*Nothing was changed; restore the correct"
    ):
        start(tmp_path / "ours", Recorder())

    (tmp_path / "ours" / "snapshots").rename(tmp_path / "wrong")
    (tmp_path / "right").rename(tmp_path / "ours" / "snapshots")
    fsm = Recorder()
    with start(tmp_path / "ours", fsm) as raft:
        raft.read_index(WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        assert fsm.applied == [*ours, b"behind the snapshot"]
