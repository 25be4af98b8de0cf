"""Run the examples, and verify that the failover demo's checks detect bad data."""

import importlib.util
import os
import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest

from pyraft import Entry, Log, LogType
from tests.support.clusters import eventually
from tests.support.ports import free_base
from tests.support.project import PROJECT, without_pauses

COUNTER = PROJECT / "examples" / "counter.py"
LIFE = PROJECT / "examples" / "life_of_a_cluster.py"
DEMO = PROJECT / "examples" / "failover_demo"
TIMEOUT = 60.0  # seconds; generous, for heavily loaded machines

needs_proc = pytest.mark.skipif(not Path("/proc/self/cmdline").exists(), reason="requires /proc")


def load(name: str) -> ModuleType:
    """Import a module of the demo, which is not a package."""
    spec = importlib.util.spec_from_file_location(f"failover_demo_{name}", DEMO / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look the module up there
    spec.loader.exec_module(module)
    return module


check = load("check")


def environment(folder: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(PROJECT), "TMPDIR": str(folder)}


wait_until = partial(eventually, timeout=TIMEOUT, pause=0.02)


# counter.py


def test_counter_survives_leader_partition(tmp_path):
    process = subprocess.run(
        [sys.executable, str(COUNTER)],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )

    assert process.returncode == 0, process.stderr
    first, five, partitioned, second, seven, isolated_write, everywhere = process.stdout.splitlines()
    assert five == "counter: 5"
    assert partitioned == "partitioned: " + first.removeprefix("leader: ")
    assert second.removeprefix("new leader: ") != first.removeprefix("leader: ")
    assert seven == "counter: 7"
    assert isolated_write.endswith("LeadershipLostError")
    assert everywhere == "all servers: {'n1': 7, 'n2': 7, 'n3': 7}"
    assert without_pauses(process.stderr) == ""


# life_of_a_cluster.py


def test_cluster_lifecycle_with_snapshot_membership_changes_and_transfer(tmp_path):
    process = subprocess.run(
        [sys.executable, str(LIFE)],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )

    assert process.returncode == 0, process.stderr
    alone, snapshot, grown, n2_read, transfer, count, n3_read, left = process.stdout.splitlines()
    assert alone == "read from n1, the only server: Ada Bo Cy"
    assert snapshot.endswith("b'Ada\\nBo\\nCy'")
    assert grown == "members after adding two voters: n1 n2 n3"
    assert n2_read == "read from n2, which installed the snapshot at index 5: Ada Bo Cy"
    assert transfer == "n2 is the leader after the transfer: True"
    assert count == "number of names after the next write: 4"
    assert n3_read == "read from the follower n3: Ada Bo Cy Di"
    assert left == "members after removing n1: n2 n3"
    assert without_pauses(process.stderr) == ""


# job_scheduler.py

JOBS = PROJECT / "examples" / "job_scheduler.py"


@pytest.mark.nightly
def test_jobs_run_once_despite_leader_stop_and_killed_worker(tmp_path):
    process = subprocess.run(
        [sys.executable, str(JOBS), str(free_base())],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=100,
    )

    assert process.returncode == 0, process.stderr
    assert process.stdout.splitlines() == [
        "submitted while the leader stopped: 20 jobs",
        "killed worker-1 while it held the printer lock",
        "servers: n1 n2 n3 n4 n5",
        "worker-2 finished its job and exited with code 0",
        "printed: 20 pages, each once: True",
    ]
    assert len(JOBS.read_text().splitlines()) < 100


# find_the_bug/

BUGS = PROJECT / "examples" / "find_the_bug"


def run_in(folder: Path, *arguments: str) -> str:
    process = subprocess.run(
        [sys.executable, *arguments],
        cwd=BUGS,
        env=environment(folder),
        capture_output=True,
        text=True,
        timeout=100,
    )
    return process.stdout + process.stderr


@pytest.mark.nightly
def test_lock_service_tests_pass(tmp_path):
    output = run_in(tmp_path, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_locks.py")

    assert re.search(r"^[6-9] passed", output, re.MULTILINE), output


RUN_TWICE_SCRIPT = """
from buggy_locks import ExpiresOncePerBatch
from test_locks import run_partitioned_follower

for _ in range(2):
    try:
        run_partitioned_follower(ExpiresOncePerBatch)
    except AssertionError as found:
        print(found, *found.__notes__)
"""


@pytest.mark.nightly
def test_bug_reproduces_with_reported_seed(tmp_path):
    output = run_in(tmp_path, "-c", RUN_TWICE_SCRIPT)

    half = len(output) // 2
    assert output[:half] == output[half:]
    assert "seed 7, policy RandomPolicy()" in output


# failover_demo/


@pytest.mark.nightly
def test_quick_demo_loses_no_writes_and_cleans_up(tmp_path):
    process = subprocess.run(
        [sys.executable, str(DEMO / "main.py"), "--quick"],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )

    assert process.returncode == 0, process.stdout + process.stderr
    table = {words[0]: words[1] for line in process.stdout.splitlines() if len(words := line.split()) > 1}
    assert int(table["acknowledged"].replace(",", "")) > 0
    assert (table["unknown"], table["lost"], table["duplicated"]) == ("0", "0", "0")
    assert process.stdout.count("SIGKILL") == 1
    assert "\x1b" not in process.stdout
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
@needs_proc
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL])
def test_no_server_outlives_the_demo(number, tmp_path):
    demo = subprocess.Popen(
        [sys.executable, str(DEMO / "main.py"), "--plain"],
        env=environment(tmp_path),
        stdout=subprocess.PIPE,
        text=True,
    )
    assert demo.stdout is not None
    with demo.stdout:
        next(line for line in demo.stdout if "is the leader of term" in line)
        assert len(find_processes(tmp_path)) == 3

        demo.send_signal(number)

        code = demo.wait(TIMEOUT)
    assert code == (130 if number != signal.SIGKILL else -signal.SIGKILL)
    wait_until(lambda: find_processes(tmp_path) == [], "the servers exit")
    if number != signal.SIGKILL:
        assert list(tmp_path.iterdir()) == []


def find_processes(folder: Path) -> list[int]:
    """Return the IDs of the processes whose command line mentions ``folder``."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and os.fsencode(folder) in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
        except OSError:
            pass  # the process has just exited
    return found


PORT_TAKEN_SCRIPT = """
import socket, sys
from pathlib import Path

import cluster

other = socket.create_server((cluster.HOST, 0))
free = cluster.free_ports

def ports_with_one_taken(count):
    cluster.free_ports = free
    return [*free(count - 1), other.getsockname()[1]]

cluster.free_ports = ports_with_one_taken
started = cluster.Cluster.start(["n1"], Path(sys.argv[1]))
print(started.stop())
"""


@pytest.mark.nightly
def test_demo_retries_startup_when_port_is_taken(tmp_path):
    process = subprocess.run(
        [sys.executable, "-c", PORT_TAKEN_SCRIPT, str(tmp_path)],
        env={**environment(tmp_path), "PYTHONPATH": os.pathsep.join([str(PROJECT), str(DEMO)])},
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )

    assert process.returncode == 0, process.stderr
    assert process.stdout == "[]\n"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["try-1", "try-2"]


# failover_demo/check.py

ACKNOWLEDGED = {"a/1", "a/3", "b/1"}
UNKNOWN = {"a/2", "b/2"}
GOOD = [Entry("a/1", b"1", 2), Entry("a/2", b"1", 3), Entry("a/3", b"1", 4), Entry("b/1", b"1", 5)]


def test_equal_states_with_all_acknowledged_writes_pass():
    assert check.check_states(ACKNOWLEDGED, UNKNOWN, dict.fromkeys(["n1", "n2", "n3"], GOOD)).problems() == []


@pytest.mark.parametrize(
    ("third", "problem"),
    [
        (GOOD[:-1], "acknowledged but lost: 1 (b/1)"),
        ([*GOOD[:-1], Entry("b/1", b"2", 5)], "applied more than once: 1 (b/1)"),
        ([*GOOD, Entry("c/1", b"1", 6)], "n3 applied writes that were rejected or never sent: 1 (c/1)"),
        ([*GOOD[:-1], Entry("b/1", b"1", 6)], "n1 and n3 differ in 1 (b/1)"),
        ([*GOOD, Entry("b/2", b"1", 6)], "n1 and n3 differ in 1 (b/2)"),
    ],
)
def test_bad_state_is_detected(third, problem):
    result = check.check_states(ACKNOWLEDGED, UNKNOWN, {"n1": GOOD, "n2": GOOD, "n3": third})

    assert problem in result.problems()


def make_log(*names: str, terms: str = "11222") -> list[Log]:
    return [
        Log(index, int(term), LogType.COMMAND, name.encode())
        for index, (name, term) in enumerate(zip(names, terms, strict=False), 1)
    ]


LOG = make_log("", "+ a/1", "+ a/2", "+ a/3", "+ b/1")


def test_matching_logs_pass_after_compaction():
    assert check.check_logs({"n1": LOG, "n2": LOG, "n3": LOG[3:]}, GOOD) == []


@pytest.mark.parametrize(
    "logs",
    [
        [LOG, LOG, LOG[:-1]],
        [LOG, LOG, make_log("", "+ a/1", "+ a/2", "+ a/3", "+ b/1", terms="11223")],
        [LOG, LOG, make_log("", "+ a/1", "+ a/2", "+ a/3", "+ x/1")],
        [make_log("", "+ a/1", "+ a/2", "+ b/1", "+ a/3")] * 3,
    ],
    ids=["an entry is missing", "another term", "another command", "wrong index"],
)
def test_bad_log_is_detected(logs):
    assert check.check_logs(dict(zip(["n1", "n2", "n3"], logs, strict=True)), GOOD) != []
