"""Directories of an on-disk state machine, and the releases that have no such state machines."""

import os
import subprocess
import sys

import pytest

from tests.support.clusters import WAIT_TIMEOUT
from tests.support.disk_recorder import ADDRESS, state_after_restart
from tests.support.releases import code_of

pytestmark = pytest.mark.promise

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


def test_directory_of_a_release_migrates_to_disk(run_release, tmp_path):
    result = run_release(tmp_path)
    assert result.returncode == 0, result.stderr
    assert state_after_restart(tmp_path).applied == [b"a", b"b"]
    assert state_after_restart(tmp_path).applied == [b"a", b"b"]
