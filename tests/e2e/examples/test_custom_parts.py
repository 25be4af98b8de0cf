"""Three processes on the example store and transport, each applying its own commands, lose and repeat nothing."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.support.clusters import eventually
from tests.support.ports import free_addresses
from tests.support.project import PROJECT

PROGRAM = """
import itertools, json, os, sys
examples, id, run, members = sys.argv[1:]
sys.path.append(examples)
from http_transport import HttpTransport
from sqlite_log_store import SqliteLogStore
from pyraft import FSM, Config, Raft

def report(*fields):
    os.write(1, json.dumps(fields).encode() + b"\\n")

class Items(FSM):
    def __init__(self):
        self.items = []
    def apply(self, log):
        self.items.append(log.data.decode())
        return len(self.items) - 1
    def snapshot(self):
        return json.dumps(self.items).encode()
    def restore(self, source):
        self.items = json.load(source)
        report("restored")

members = json.loads(members)
parts = {"log_store": SqliteLogStore(f"{id}/log.db"), "transport": HttpTransport(members[id])}
config = Config(snapshot_interval=0.2, snapshot_threshold=50, trailing_logs=20, leader_lease_timeout=1.0)
with Raft.open(id, id=id, fsm=Items(), bootstrap=members, config=config, **parts) as raft:
    commands = (f"{run}-{number}" for number in itertools.count())
    while not os.path.exists("stop"):
        burst = {c: raft.apply(c.encode(), 30, forward=True) for c in itertools.islice(commands, 10)}
        for command, future in burst.items():
            error = future.exception()
            report(type(error).__name__, command) if error else report("ok", command, future.result())
        report("status", raft.leader_id, raft.status().first_index)
    report("stopped")
    input()
    report("state", raft.read(lambda fsm: list(fsm.items), 30).result())
    input()
"""


@pytest.mark.nightly
def test_nothing_is_lost_or_repeated_through_kills_a_wiped_disk_and_a_snapshot_transfer(tmp_path):
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    processes, current, runs = {}, {}, []

    def start(id):
        current[id] = run = f"run{len(runs)}"
        runs.append(run)
        command = [sys.executable, "-c", PROGRAM, PROJECT / "examples", id, run, json.dumps(members)]
        with (tmp_path / run).open("wb") as output:
            processes[id] = subprocess.Popen(
                command, cwd=tmp_path, stdin=subprocess.PIPE, stdout=output, bufsize=0
            )

    def kill(*ids):
        for id in ids:
            processes[id].kill()
        for id in ids:
            processes.pop(id).communicate()

    def reports(run, kind):
        lines = (tmp_path / run).read_text().split("\n")[:-1]
        return [json.loads(line)[1:] for line in lines if line.startswith(f'["{kind}"')]

    def await_progress():
        goals = {current[id]: len(reports(current[id], "ok")) + 50 for id in processes}
        eventually(
            lambda: all(len(reports(run, "ok")) >= goal for run, goal in goals.items()), "all members write"
        )

    try:
        for id in members:
            start(id)
        await_progress()
        eventually(lambda: all(reports(run, "status")[-1][1] > 1 for run in runs), "the logs are compacted")
        for is_wiped in (False, True):
            leader = eventually(lambda: reports(current["n1"], "status")[-1][0])
            kill(leader)
            await_progress()
            if is_wiped:
                shutil.rmtree(tmp_path / leader)
            start(leader)
            await_progress()
            assert reports(current[leader], "restored")
        kill(*members)
        for id in members:
            start(id)
        await_progress()
        (tmp_path / "stop").touch()
        eventually(lambda: all(reports(run, "stopped") for run in current.values()))
        for process in processes.values():
            process.stdin.write(b"\n")
        eventually(lambda: all(reports(run, "state") for run in current.values()))
    finally:
        kill(*processes)

    items, *others = (reports(run, "state")[0][0] for run in current.values())
    assert others == [items, items]
    assert len(set(items)) == len(items)
    for run in runs:
        acknowledged = reports(run, "ok")
        assert all(items[position] == command for command, position in acknowledged)
        assert acknowledged == sorted(acknowledged, key=lambda report: report[1])
        assert all(command in items for (command,) in reports(run, "ResultUnavailableError"))
        assert not reports(run, "NotAppliedError")
