"""examples/raftexample does what its README says."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from tests.integration.clusters import PATIENCE, eventually
from tests.ports import free_ports

PROJECT = Path(__file__).parents[2]
EXAMPLE = PROJECT / "examples" / "raftexample"
README = (EXAMPLE / "README.md").read_text()
ALL_BYTES = bytes(range(256))
SNAPSHOTS_SOON = "import raftexample; raftexample.SNAPSHOT_ENTRIES = 3; raftexample.main()"


class Cluster:
    """Members as processes, which keep their logs below ``folder``."""

    def __init__(self, folder, size=3):
        self.folder = folder
        self.raft, self.http = free_ports(size), free_ports(size)
        self.running = {}

    def start(self, id, *more):
        count = 3 if id < 4 else 4
        urls = ",".join(f"http://127.0.0.1:{port}" for port in self.raft[:count])
        flags = ["--id", str(id), "--cluster", urls, "--port", str(self.http[id - 1]), *more]
        self.running[id] = subprocess.Popen(
            [sys.executable, "-c", SNAPSHOTS_SOON, *flags],
            cwd=self.folder,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(PROJECT), str(EXAMPLE)])},
            stdout=subprocess.PIPE,
            stderr=(self.folder / f"{id}.log").open("ab"),
            text=True,
        )

    def kill(self, id):
        with self.running.pop(id) as process:
            process.kill()

    def stop(self):
        """Let all end in order; the codes with which they did, and what they complained of."""
        for process in self.running.values():
            process.terminate()
        for process in self.running.values():
            process.communicate(timeout=PATIENCE)
        complaints = "".join(path.read_text() for path in self.folder.glob("*.log"))
        return [process.returncode for process in self.running.values()], complaints

    def curl(self, line):
        """What curl prints for a line of the README, whose ports are those of this cluster."""
        assert f"\n$ {line}\n" in README, line
        for number, (raft, http) in enumerate(zip(self.raft, self.http, strict=True), 1):
            line = line.replace(f":{number}2379", f":{raft}").replace(f":{number}2380", f":{http}")
        done = subprocess.run(
            [*shlex.split(line), "-sS", "-f"], capture_output=True, text=True, timeout=PATIENCE
        )
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    def ask(self, id, method, path, body=None):
        """One request without curl."""
        connection = HTTPConnection("127.0.0.1", self.http[id - 1], timeout=PATIENCE)
        try:
            connection.request(method, path, body)
            answer = connection.getresponse()
            return answer.status, answer.read()
        finally:
            connection.close()

    def has(self, id, path, value):
        """Whether the member answers, and so."""
        try:
            return self.ask(id, "GET", path) == (200, value)
        except (OSError, HTTPException):
            return False


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, size=4)
        stack.callback(lambda: [cluster.kill(id) for id in list(cluster.running)])
        yield cluster


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_the_tour(cluster):
    for id in (1, 2, 3):
        cluster.start(id)
    for id in (1, 2, 3):
        assert cluster.running[id].stdout.readline().startswith(f"member {id} serves")
    assert cluster.curl("curl -L http://127.0.0.1:12380/my-key -XPUT -d hello") == ""
    assert cluster.curl("curl -L http://127.0.0.1:12380/my-key") == "hello"
    cluster.curl("curl -L http://127.0.0.1:12380/my-key -XPUT -d foo")
    assert [cluster.ask(id, "GET", "/my-key") for id in (1, 2, 3)] == [(200, b"foo")] * 3
    assert cluster.ask(2, "PUT", "/bytes?async=1", ALL_BYTES) == (204, b"")
    eventually(lambda: cluster.has(3, "/bytes", ALL_BYTES), "it is written, too")

    cluster.kill(2)  # which may lead
    cluster.curl("curl -L http://127.0.0.1:12380/my-key -XPUT -d bar")
    assert cluster.curl("curl -L http://127.0.0.1:32380/my-key") == "bar"
    cluster.start(2)
    eventually(lambda: cluster.has(2, "/my-key", b"bar"), "it has what was written meanwhile")

    cluster.curl("curl -L http://127.0.0.1:12380/4 -XPOST -d http://127.0.0.1:42379")
    cluster.start(4, "--join")
    eventually(lambda: cluster.has(4, "/my-key", b"bar"), "the new one has everything")
    cluster.curl("curl -L http://127.0.0.1:12380/3 -XDELETE")
    cluster.kill(3)
    eventually(lambda: any(cluster.folder.glob("raftexample-1/snapshots/*/meta.json")), "a snapshot")

    for id in list(cluster.running):
        cluster.kill(id)
    for id in (1, 2):  # two of three
        cluster.start(id)
    eventually(lambda: cluster.has(1, "/bytes", ALL_BYTES), "all of it comes back from the logs")
    codes, complaints = cluster.stop()
    assert (codes, "Traceback" in complaints) == ([0, 0], False), complaints


@pytest.mark.slow
def test_a_member_that_leads_can_be_removed(cluster):
    for id in (1, 2, 3):
        cluster.start(id)
    for id in (1, 2, 3):
        assert cluster.running[id].stdout.readline().startswith(f"member {id} serves")
    assert cluster.ask(1, "PUT", "/my-key", b"hi")[0] == 204
    cluster.kill(3)
    assert cluster.ask(1, "PUT", "/my-key", b"hello")[0] == 204  # now 1 or 2 leads
    cluster.start(3)
    eventually(lambda: cluster.has(3, "/my-key", b"hello"), "the third one is back")

    for id in (1, 2):
        assert cluster.ask(3, "DELETE", f"/{id}") == (204, b"")

    eventually(lambda: cluster.has(3, "/my-key", b"hello"), "it goes on alone")


@pytest.mark.slow
def test_what_makes_no_sense_is_refused_and_says_why(cluster):
    cluster.raft, cluster.http = cluster.raft[:1], cluster.http[:1]
    cluster.start(1)
    assert cluster.running[1].stdout.readline().startswith("member 1 serves")

    assert cluster.ask(1, "GET", "/nothing")[0] == 404
    assert cluster.ask(1, "POST", "/four", b"http://127.0.0.1:1")[0] == 400
    assert cluster.ask(1, "POST", "/4", b"nowhere")[0] == 400
    assert cluster.ask(1, "DELETE", "/4")[0] == 400
    assert cluster.ask(1, "PUT", "/large", bytes(256 * 1024 + 1))[0] == 413
    assert cluster.ask(1, "PUT", "/large", bytes(256 * 1024))[0] == 204  # as JSON six times as long
    assert cluster.ask(1, "GET", "/large") == (200, bytes(256 * 1024))
