"""Verify that examples/raftexample behaves as its README describes."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack
from http.client import HTTPConnection, HTTPException

import pytest

from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.ports import free_ports
from tests.support.project import PROJECT

EXAMPLE = PROJECT / "examples" / "raftexample"
README = (EXAMPLE / "README.md").read_text()
ALL_BYTES = bytes(range(256))
PROGRAM = f"""
import functools, logging, member
logging.basicConfig(level=logging.INFO)
member.TIMEOUT = {WAIT_TIMEOUT}
import raftexample
raftexample.Config = functools.partial(
    raftexample.Config, heartbeat_timeout={STABLE_TIMEOUT}, election_timeout={STABLE_TIMEOUT}
)
raftexample.SNAPSHOT_ENTRIES = 3
raftexample.main()
"""


class Cluster:
    """Member processes with their data directories under ``folder``."""

    def __init__(self, folder, size=3):
        self.folder = folder
        self.raft, self.http = free_ports(size), free_ports(size)
        self.running = {}

    def start(self, id, *extra):
        count = 3 if id < 4 else 4
        urls = ",".join(f"http://127.0.0.1:{port}" for port in self.raft[:count])
        flags = ["--id", str(id), "--cluster", urls, "--port", str(self.http[id - 1]), *extra]
        self.running[id] = subprocess.Popen(
            [sys.executable, "-c", PROGRAM, *flags],
            cwd=self.folder,
            env={**os.environ, "PYTHONPATH": os.pathsep.join([str(PROJECT), str(EXAMPLE)])},
            stdout=subprocess.PIPE,
            stderr=(self.folder / f"{id}.log").open("ab"),
            text=True,
        )

    def kill(self, id):
        with self.running.pop(id) as process:
            process.kill()

    def fail_over(self, id, value):
        """Kill a member that may be the leader, and wait until the others read ``value`` from /my-key again.

        A write that is forwarded before they notice the loss has an unknown outcome.
        """

        def all_serve():
            return all(self.has(other, "/my-key", value) for other in self.running)

        eventually(all_serve, "every member has caught up")
        self.kill(id)
        eventually(all_serve, "the other members have a leader")

    def put_during_election(self, value):
        """Kill all members but 1, send it a PUT while it campaigns, restart member 2, and return the response."""

        def elections():
            return (self.folder / "1.log").read_text().count("starting an election")

        for id in self.running:
            assert self.send(id, "GET", "/my-key")[0] == 200  # A new member votes only once it has caught up.
        before = elections()
        for id in self.running.keys() - {1}:
            self.running[id].send_signal(
                signal.SIGSTOP
            )  # It must not vote while another one is being killed.
        for id in self.running.keys() - {1}:
            self.kill(id)
        eventually(lambda: elections() > before, "member 1 has no leader")
        return self.send(1, "PUT", "/my-key", value, meanwhile=lambda: self.start(2))

    def stop(self):
        """Terminate all members and return their exit codes and their combined standard error."""
        for process in self.running.values():
            process.terminate()
        for process in self.running.values():
            process.communicate(timeout=WAIT_TIMEOUT)
        stderr = "".join(path.read_text() for path in self.folder.glob("*.log"))
        return [process.returncode for process in self.running.values()], stderr

    def curl(self, line):
        """Run a curl command from the README against this cluster's ports and return its output."""
        assert f"\n$ {line}\n" in README, line
        for number, (raft, http) in enumerate(zip(self.raft, self.http, strict=True), 1):
            line = line.replace(f":{number}2379", f":{raft}").replace(f":{number}2380", f":{http}")
        done = subprocess.run(
            [*shlex.split(line), "-sS", "-f"], capture_output=True, text=True, timeout=WAIT_TIMEOUT
        )
        assert done.returncode == 0, f"{line}: {done.stderr}"
        return done.stdout

    def send(self, id, method, path, body=None, meanwhile=lambda: None):
        """Send one HTTP request and return the status and the body."""
        connection = HTTPConnection("127.0.0.1", self.http[id - 1], timeout=WAIT_TIMEOUT)
        try:
            connection.request(method, path, body)
            meanwhile()
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def has(self, id, path, value):
        """Return whether the member responds to a GET of ``path`` with ``value``."""
        try:
            return self.send(id, "GET", path) == (200, value)
        except OSError, HTTPException:
            return False


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, size=4)
        stack.callback(lambda: [cluster.kill(id) for id in list(cluster.running)])
        yield cluster


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_readme_walkthrough(cluster):
    for id in (1, 2, 3):
        cluster.start(id)
    for id in (1, 2, 3):
        assert cluster.running[id].stdout.readline().startswith(f"member {id} serves")
    assert cluster.curl("curl -L http://127.0.0.1:12380/my-key -XPUT -d hello") == ""
    assert cluster.curl("curl -L http://127.0.0.1:12380/my-key") == "hello"
    cluster.curl("curl -L http://127.0.0.1:12380/my-key -XPUT -d foo")
    assert [cluster.send(id, "GET", "/my-key") for id in (1, 2, 3)] == [(200, b"foo")] * 3
    assert cluster.send(2, "PUT", "/bytes?async=1", ALL_BYTES) == (204, b"")
    eventually(lambda: cluster.has(3, "/bytes", ALL_BYTES), "the async write is applied")

    cluster.fail_over(2, b"foo")
    cluster.curl("curl -L http://127.0.0.1:12380/my-key -XPUT -d bar")
    assert cluster.curl("curl -L http://127.0.0.1:32380/my-key") == "bar"
    cluster.start(2)
    eventually(lambda: cluster.has(2, "/my-key", b"bar"), "member 2 catches up")

    cluster.curl("curl -L http://127.0.0.1:12380/4 -XPOST -d http://127.0.0.1:42379")
    cluster.start(4, "--join")
    eventually(lambda: cluster.has(4, "/my-key", b"bar"), "member 4 catches up")
    cluster.curl("curl -L http://127.0.0.1:12380/3 -XDELETE")
    cluster.kill(3)
    eventually(lambda: any(cluster.folder.glob("raftexample-1/snapshots/*/meta.json")), "a snapshot")

    for id in list(cluster.running):
        cluster.kill(id)
    cluster.start(1)
    assert cluster.running[1].stdout.readline().startswith("member 1 serves")
    # The PUT waits for an election, which needs two of the three members.
    assert cluster.send(1, "PUT", "/my-key", b"baz", meanwhile=lambda: cluster.start(2)) == (204, b"")
    eventually(lambda: cluster.has(1, "/bytes", ALL_BYTES), "the data is recovered from disk")
    codes, stderr = cluster.stop()
    assert (codes, "Traceback" in stderr) == ([0, 0], False), stderr


@pytest.mark.nightly
def test_leader_can_be_removed(cluster):
    for id in (1, 2, 3):
        cluster.start(id)
    for id in (1, 2, 3):
        assert cluster.running[id].stdout.readline().startswith(f"member {id} serves")
    assert cluster.send(1, "PUT", "/my-key", b"hi")[0] == 204
    assert cluster.put_during_election(b"hello") == (204, b"")  # the leader is now 1 or 2
    cluster.start(3)
    eventually(lambda: cluster.has(3, "/my-key", b"hello"), "member 3 catches up")

    for id in (1, 2):
        assert cluster.send(3, "DELETE", f"/{id}") == (204, b"")

    eventually(lambda: cluster.has(3, "/my-key", b"hello"), "member 3 serves reads alone")


@pytest.mark.slow
def test_invalid_requests_are_rejected(cluster):
    cluster.raft, cluster.http = cluster.raft[:1], cluster.http[:1]
    cluster.start(1)
    assert cluster.running[1].stdout.readline().startswith("member 1 serves")

    assert cluster.send(1, "GET", "/nothing")[0] == 404
    assert cluster.send(1, "POST", "/four", b"http://127.0.0.1:1")[0] == 400
    assert cluster.send(1, "POST", "/4", b"nowhere")[0] == 400
    assert cluster.send(1, "DELETE", "/4")[0] == 400
    assert cluster.send(1, "PUT", "/large", bytes(256 * 1024 + 1))[0] == 413
    assert cluster.send(1, "PUT", "/large", bytes(256 * 1024))[0] == 204  # six times larger as JSON
    assert cluster.send(1, "GET", "/large") == (200, bytes(256 * 1024))
