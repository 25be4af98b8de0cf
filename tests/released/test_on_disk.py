"""Directories of an on-disk state machine, and the releases that have no such state machines."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import closing

import pytest

from pyraft.core.state.checkpoint import CHECKPOINT_KEY
from pyraft.core.state.node_state import HARD_STATE_KEY
from pyraft.logstore import LMDBStore
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.disk_recorder import ADDRESS, run, state_after_restart
from tests.support.releases import code_of

pytestmark = pytest.mark.slow

PROGRAM = f"""
import sys
from pyraft import FSM, Config, Raft
from pyraft.transport import InmemNetwork, InmemTransport

class Lines(FSM):
    lines = ()
    def apply(self, log): self.lines += (log.data,)
    def snapshot(self): return b"\\n".join(self.lines)
    def restore(self, source): self.lines = tuple(source.read().split())

timeouts = dict.fromkeys(["heartbeat_timeout", "election_timeout", "leader_lease_timeout"], 0.2)
config = Config(local_id="n1", trailing_logs=0, **timeouts)
members = {{"n1": {ADDRESS!r}}}
transport = InmemTransport(InmemNetwork(), {ADDRESS!r})
with Raft.open(sys.argv[1], id="n1", fsm=Lines(), bootstrap=members, config=config, transport=transport) as raft:
    raft.wait_for_leader({WAIT_TIMEOUT})
    raft.apply(b"a").result()
    raft.snapshot().result()
    raft.apply(b"b").result()
"""


@pytest.fixture(scope="module", params=["3a9a34c", "4baf5b55"])
def run_release(request):
    code = code_of(request.param)
    return lambda path: subprocess.run(
        [sys.executable, "-c", PROGRAM, str(path)],
        cwd=code,
        env={**os.environ, "PYTHONPATH": str(code)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
    )


def contents(path):
    with closing(LMDBStore(str(path), server_id="n1")) as store:
        log = store.first_index(), store.last_index(), store.get(HARD_STATE_KEY), store.get(CHECKPOINT_KEY)
    files = [*path.glob("state/*"), *path.glob("snapshots/*/*")]
    return log, {file: file.read_bytes() for file in files}


def assert_rejected(run_release, path):
    before = contents(path)
    result = run_release(path)
    assert result.returncode == 1 and "CorruptStoreError" in result.stderr.splitlines()[-1], result.stderr
    assert "version 5" in result.stderr
    assert contents(path) == before


def test_directory_of_a_release_migrates_and_is_then_rejected_by_it(run_release, tmp_path):
    result = run_release(tmp_path)
    assert result.returncode == 0, result.stderr
    assert state_after_restart(tmp_path).applied == [b"a", b"b"]
    assert_rejected(run_release, tmp_path)
    assert state_after_restart(tmp_path).applied == [b"a", b"b"]


def test_release_rejects_a_directory_with_neither_log_nor_snapshot(run_release, tmp_path):
    """Such a directory would otherwise look empty, and the release would bootstrap a new cluster in it."""
    run(tmp_path, b"a", compact=True)
    assert_rejected(run_release, tmp_path)
    assert state_after_restart(tmp_path).applied == [b"a"]
