"""Four worker processes share a job while workers and servers are killed and frozen."""

import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually

OUTAGE = 5  # Seconds without a quorum: longer than the workers' ttl and timeout.


class Workers:
    def __init__(self, addresses, file):
        self.addresses, self.file = addresses, file
        self.processes = {}
        file.touch()

    def start(self):
        command = [sys.executable, Path(__file__).with_name("worker.py"), self.addresses, self.file]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.processes[process.pid] = process
        return process

    def runs(self):
        """Return the scheduled time and the process ID of each completed run."""
        return [tuple(map(int, line.split())) for line in self.file.read_text().split("\n")[:-1]]

    def next_runner(self):
        """Wait for a run that is scheduled after now, and return the worker that completed it."""
        now = time.time()
        pids = eventually(lambda: [pid for at, pid in self.runs() if at > now], "the job runs again", 90)
        return self.processes[pids[-1]]


@pytest.fixture
def workers(addresses, tmp_path):
    workers = Workers(addresses, tmp_path / "runs")
    yield workers
    for process in workers.processes.values():
        with process:
            process.kill()


@pytest.mark.timeout(400)
def test_each_run_happens_once_under_kills_and_a_lost_quorum(servers, workers):
    for process in [workers.start() for _ in range(4)]:
        assert process.stdout.readline() == b"started\n"
    at_risk = set()  # The runs that a killed worker may have claimed and not completed.
    for _ in range(2):
        victim = workers.next_runner()
        victim.kill()
        victim.wait(WAIT_TIMEOUT)
        at_risk.update(
            range(max(at for at, pid in workers.runs() if pid == victim.pid) + 1, int(time.time()) + 1)
        )
        assert workers.start().stdout.readline() == b"started\n"  # Its replacement adds the job again.

    frozen = workers.next_runner()
    frozen.send_signal(signal.SIGSTOP)
    assert workers.next_runner() is not frozen
    frozen.send_signal(signal.SIGCONT)

    workers.next_runner()
    for server in servers[:2]:
        server.kill()
    time.sleep(OUTAGE)
    for server in servers[:2]:
        server.start()

    workers.next_runner()
    for server in servers:  # The next claim reaches a server, which handles it after the worker has given up.
        server.freeze()
    time.sleep(OUTAGE)
    for server in servers:
        server.thaw()

    workers.next_runner()
    times = [at for at, _ in workers.runs()]
    expected = set(range(min(times), max(times) + 1)) - at_risk
    eventually(lambda: expected <= {at for at, _ in workers.runs()}, "every scheduled run has happened")
    survivors = [process for process in workers.processes.values() if process.poll() is None]
    for process in survivors:
        process.stdin.close()
    assert [process.wait(WAIT_TIMEOUT) for process in survivors] == [0] * 4
    counts = Counter(at for at, _ in workers.runs())
    print(f"{counts.total()} runs for {max(counts) - min(counts) + 1} run times; {len(at_risk)} were at risk")
    assert [at for at, count in counts.items() if count > 1] == []
