"""The examples do what they say, and the demo's check would notice if they did not."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import io
import os
import re
import runpy
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest

from pyraft import Entry, Log, LogType
from tests.ports import free_ports

PROJECT = Path(__file__).parent.parent.parent
COUNTER = PROJECT / "examples" / "counter.py"
LIFE = PROJECT / "examples" / "life_of_a_cluster.py"
DEMO = PROJECT / "examples" / "failover_demo"
PATIENCE = 60.0  # seconds; for a machine that is busy with something else

needs_proc = pytest.mark.skipif(not Path("/proc/self/cmdline").exists(), reason="there is no /proc here")


def load(name: str) -> ModuleType:
    """A module of the demo, which is no package."""
    spec = importlib.util.spec_from_file_location(f"failover_demo_{name}", DEMO / f"{name}.py")
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module  # dataclasses look there
    spec.loader.exec_module(module)
    return module


check = load("check")


def environment(folder: Path) -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": str(PROJECT), "TMPDIR": str(folder)}


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        assert time.monotonic() < deadline, f"{what}: not within {PATIENCE:g} s"
        time.sleep(0.02)


# counter.py


def test_the_counter_survives_its_leader(tmp_path):
    done = subprocess.run(
        [sys.executable, str(COUNTER)],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )

    assert done.returncode == 0, done.stderr
    first, five, cut_off, second, seven, told, everywhere = done.stdout.splitlines()
    assert five == "counter: 5"
    assert cut_off == "cut off: " + first.removeprefix("leader: ")
    assert second.removeprefix("next leader: ") != first.removeprefix("leader: ")
    assert seven == "counter: 7"
    assert told.endswith("LeadershipLostError")
    assert everywhere == "everywhere: {'ann': 7, 'bob': 7, 'cyd': 7}"
    assert done.stderr == ""


# life_of_a_cluster.py


def test_a_cluster_lives_through_snapshots_changes_and_a_handover(tmp_path):
    done = subprocess.run(
        [sys.executable, str(LIFE)],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )

    assert done.returncode == 0, done.stderr
    alone, snapshot, grown, bobs, handover, count, cyds, left = done.stdout.splitlines()
    assert alone == "ann is alone and has: Ada Bo Cy"
    assert snapshot.endswith("b'Ada\\nBo\\nCy'")
    assert grown == "now there are: ann bob cyd"
    assert bobs == "bob began with the snapshot of entry 5 and has: Ada Bo Cy"
    assert handover == "ann hands over to bob, who leads: True"
    assert count == "number of names, from the next write: 4"
    assert cyds == "cyd is asked at once and has: Ada Bo Cy Di"
    assert left == "ann leaves: bob cyd"
    assert done.stderr == ""


# key_value_server.py

SERVER = PROJECT / "examples" / "key_value_server.py"


def free_base() -> int:
    """A port that is free with the five behind it and the three that are ten above."""
    return free_ports(13)[0]


def test_a_value_with_any_character_in_it_comes_back_out_of_a_snapshot():
    table = runpy.run_path(str(SERVER))["Table"]
    before, after = table(), table()
    before.apply(Log(1, 1, data="key one\f\u2028two".encode()))
    after.restore(io.BytesIO(before.snapshot()))
    assert after.values == before.values


class Client:
    """One connection to one server."""

    def __init__(self, port: int) -> None:
        self.port = port

    async def __aenter__(self) -> Client:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self.port)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.close()

    async def ask(self, request: str) -> str:
        self.writer.write(f"{request}\n".encode())
        return (await asyncio.wait_for(self.reader.readline(), PATIENCE)).decode().strip()


async def port_of_leader(base: int) -> int:
    port = base + 10
    async with asyncio.timeout(PATIENCE):
        while True:
            async with Client(port) as client:
                said = await client.ask("set leader found")
            if said == "ok":
                return port
            if said.startswith("ask "):
                port = int(said.rpartition(":")[2])
            await asyncio.sleep(0.05)


async def use_key_value_servers(base: int) -> None:
    leader = await port_of_leader(base)
    others = [port for port in range(base + 10, base + 13) if port != leader]
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(leader)) for _ in range(100)]
        said = await asyncio.gather(*(each.ask(f"set k{n} v {n}") for n, each in enumerate(clients)))
        assert said == ["ok"] * 100
        readers = [await stack.enter_async_context(Client(port)) for port in others]
        for number in range(0, 100, 9):
            assert [await each.ask(f"get k{number}") for each in readers] == [f"v {number}"] * 2
        assert await readers[0].ask("set k0 other") == f"ask 127.0.0.1:{leader}"
        assert (await readers[0].ask("nonsense")).startswith("what?")
        assert await readers[0].ask("get nothing") == ""
    async with Client(leader) as hasty:
        hasty.writer.write(b"set hasty gone\n")  # and hangs up; the command goes on
        await hasty.writer.drain()
    async with Client(others[0]) as patient, asyncio.timeout(PATIENCE):
        while await patient.ask("get hasty") != "gone":
            await asyncio.sleep(0.05)


def test_the_asyncio_server_serves_a_hundred_clients_at_once_and_reads_anywhere(tmp_path):
    base = free_base()
    servers = [
        subprocess.Popen(
            [sys.executable, str(SERVER), name, "--port", str(base), "--data", str(tmp_path / "data")],
            env=environment(tmp_path),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        for name in ("n1", "n2", "n3")
    ]
    try:
        for server in servers:
            assert server.stdout is not None
            assert server.stdout.readline().endswith("serves clients\n")
        asyncio.run(use_key_value_servers(base))
    finally:
        for server in servers:
            server.terminate()
        ends = [(*server.communicate(timeout=PATIENCE), server.returncode) for server in servers]
    for _, complaints, code in ends:
        assert (code, "Traceback" in complaints) == (0, False), complaints


# job_scheduler.py

JOBS = PROJECT / "examples" / "job_scheduler.py"


@pytest.mark.slow
def test_jobs_are_done_once_though_a_leader_stops_and_a_worker_is_killed(tmp_path):
    done = subprocess.run(
        [sys.executable, str(JOBS), str(free_base())],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=100,
    )

    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        "submitted while the leader stopped: 20 jobs",
        "ann was killed while she had the printer",
        "servers: n1 n2 n3 n4 n5",
        "bob finished his job and left with exit code 0",
        "printed: 20 pages, each once: True",
    ]
    assert len(JOBS.read_text().splitlines()) < 100


# find_the_bug/

BUGS = PROJECT / "examples" / "find_the_bug"


def run_in(folder: Path, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=BUGS,
        env=environment(folder),
        capture_output=True,
        text=True,
        timeout=100,
    )
    return done.stdout + done.stderr


def test_the_bugs_of_the_lock_service_are_found_and_its_last_version_has_none(tmp_path):
    said = run_in(tmp_path, "-m", "pytest", "-q", "-p", "no:cacheprovider", "test_locks.py")

    assert re.search(r"^[6-9] passed", said, re.MULTILINE), said


FOUND_TWICE = """
from first_tries import ExpiresOncePerBatch
from test_locks import a_follower_is_away_for_a_while

for _ in range(2):
    try:
        a_follower_is_away_for_a_while(ExpiresOncePerBatch)
    except AssertionError as found:
        print(found, *found.__notes__)
"""


def test_a_bug_is_found_again_with_the_seed_that_is_shown(tmp_path):
    said = run_in(tmp_path, "-c", FOUND_TWICE)

    half = len(said) // 2
    assert said[:half] == said[half:]
    assert "seed 7, policy RandomPolicy()" in said


# the failover demo


@pytest.mark.slow
def test_the_short_demo_loses_nothing_and_leaves_nothing_behind(tmp_path):
    done = subprocess.run(
        [sys.executable, str(DEMO / "main.py"), "--quick"],
        env=environment(tmp_path),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    table = {words[0]: words[1] for line in done.stdout.splitlines() if len(words := line.split()) > 1}
    assert int(table["acknowledged"].replace(",", "")) > 0
    assert (table["unknown"], table["lost"], table["doubled"]) == ("0", "0", "0")
    assert done.stdout.count("SIGKILL") == 1
    assert "\x1b" not in done.stdout
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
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
        next(line for line in demo.stdout if "leads term" in line)
        assert len(processes_of(tmp_path)) == 3

        demo.send_signal(number)

        code = demo.wait(PATIENCE)
    assert code == (130 if number != signal.SIGKILL else -signal.SIGKILL)
    wait_until(lambda: processes_of(tmp_path) == [], "the servers end")
    if number != signal.SIGKILL:
        assert list(tmp_path.iterdir()) == []


def processes_of(folder: Path) -> list[int]:
    """The processes whose arguments name something in ``folder``."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            if entry.name.isdigit() and os.fsencode(folder) in (entry / "cmdline").read_bytes():
                found.append(int(entry.name))
        except OSError:
            pass  # it has just ended
    return found


TAKEN_AT_FIRST = """
import socket, sys
from pathlib import Path

import cluster

other = socket.create_server((cluster.HOST, 0))
free = cluster.free_ports

def free_but_for_one(count):
    cluster.free_ports = free
    return [*free(count - 1), other.getsockname()[1]]

cluster.free_ports = free_but_for_one
started = cluster.Cluster.start(["n1"], Path(sys.argv[1]))
print(started.stop())
"""


@pytest.mark.slow
def test_a_port_that_somebody_takes_meanwhile_leads_to_another_start(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", TAKEN_AT_FIRST, str(tmp_path)],
        env={**environment(tmp_path), "PYTHONPATH": os.pathsep.join([str(PROJECT), str(DEMO)])},
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )

    assert done.returncode == 0, done.stderr
    assert done.stdout == "[]\n"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["try-1", "try-2"]


# the demo's check

ACKNOWLEDGED = {"a/1", "a/3", "b/1"}
UNKNOWN = {"a/2", "b/2"}
GOOD = [Entry("a/1", b"1", 2), Entry("a/2", b"1", 3), Entry("a/3", b"1", 4), Entry("b/1", b"1", 5)]


def test_three_equal_states_with_all_that_was_acknowledged_are_good():
    assert check.check_states(ACKNOWLEDGED, UNKNOWN, dict.fromkeys(["n1", "n2", "n3"], GOOD)).problems() == []


@pytest.mark.parametrize(
    ("third", "problem"),
    [
        (GOOD[:-1], "acknowledged and lost: 1 (b/1)"),
        ([*GOOD[:-1], Entry("b/1", b"2", 5)], "applied more than once: 1 (b/1)"),
        ([*GOOD, Entry("c/1", b"1", 6)], "n3 applied what nobody sent or what was refused: 1 (c/1)"),
        ([*GOOD[:-1], Entry("b/1", b"1", 6)], "n1 and n3 differ in 1 (b/1)"),
        ([*GOOD, Entry("b/2", b"1", 6)], "n1 and n3 differ in 1 (b/2)"),
    ],
)
def test_a_state_that_differs_is_found(third, problem):
    verdict = check.check_states(ACKNOWLEDGED, UNKNOWN, {"n1": GOOD, "n2": GOOD, "n3": third})

    assert problem in verdict.problems()


def log_of(*names: str, terms: str = "11222") -> list[Log]:
    return [
        Log(index, int(term), LogType.COMMAND, name.encode())
        for index, (name, term) in enumerate(zip(names, terms, strict=False), 1)
    ]


LOG = log_of("", "+ a/1", "+ a/2", "+ a/3", "+ b/1")


def test_logs_that_hold_what_was_applied_are_good_even_behind_a_snapshot():
    assert check.check_logs({"n1": LOG, "n2": LOG, "n3": LOG[3:]}, GOOD) == []


@pytest.mark.parametrize(
    "logs",
    [
        [LOG, LOG, LOG[:-1]],
        [LOG, LOG, log_of("", "+ a/1", "+ a/2", "+ a/3", "+ b/1", terms="11223")],
        [LOG, LOG, log_of("", "+ a/1", "+ a/2", "+ a/3", "+ x/1")],
        [log_of("", "+ a/1", "+ a/2", "+ b/1", "+ a/3")] * 3,
    ],
    ids=["an entry is missing", "another term", "another command", "not where the state says"],
)
def test_a_log_that_differs_is_found(logs):
    assert check.check_logs(dict(zip(["n1", "n2", "n3"], logs, strict=True)), GOOD) != []
