"""Tests that a Python follower stays correct when a Go leader sends incorrect requests.

Go's own transports encode and send the requests, most of which reproduce the effects of bugs in the Go
library. The server under test never campaigns, because its timeouts are longer than the test.
"""

import base64
from dataclasses import dataclass
from typing import Any

import pytest

from tests.e2e.interop.clusters import Cluster, Member, eventually
from tests.e2e.interop.markers import MARKS
from tests.support.process_driver import OperationError

pytestmark = MARKS


@dataclass
class Peers:
    """A Go server that acts as the leader, and the Python follower that receives its requests."""

    cluster: Cluster
    go: Member
    python: Member
    configuration: str
    """The configuration in Go's encoding, as base64."""

    def call(
        self, kind: str, request: dict[str, Any], state: bytes = b"", id: str = "n1", version: int = 3
    ) -> Any:
        header = {"ProtocolVersion": version, "ID": text(id.encode()), "Addr": text(self.go.address.encode())}
        if kind in ("append_entries", "install_snapshot"):
            header["Leader"] = header["Addr"]
        return self.go.request(
            "call",
            kind=kind,
            id=self.python.id,
            address=self.python.address,
            request=header | request,
            state=text(state),
        )

    def append(
        self, prev: tuple[int, int], entries: list[tuple[int, int]], commit: int = 0, term: int = 2
    ) -> Any:
        """Send ``entries`` after the position ``prev``. Each is an (index, term) pair."""
        return self.call(
            "append_entries",
            {
                "Term": term,
                "PrevLogEntry": prev[0],
                "PrevLogTerm": prev[1],
                "LeaderCommitIndex": commit,
                "Entries": [
                    {"Index": index, "Term": of, "Type": 0, "Data": text(f"w-{index}-{of}".encode())}
                    for index, of in entries
                ],
            },
        )

    def snapshot(self, index: int, snapshot_term: int, commands: list[bytes], term: int = 2) -> Any:
        state = b"".join(len(each).to_bytes(4, "big") + each for each in commands)
        request = {
            "SnapshotVersion": 1,
            "Term": term,
            "LastLogIndex": index,
            "LastLogTerm": snapshot_term,
            "Configuration": self.configuration,
            "ConfigurationIndex": 1,
            "Size": len(state),
        }
        return self.call("install_snapshot", request, state)

    def commands(self) -> list[str]:
        return list(self.python.request("commands", prefix="w"))

    def wait_for(self, *commands: str) -> None:
        eventually(lambda: self.commands() == list(commands), f"exactly {commands} are applied")


def text(data: bytes) -> str:
    return base64.b64encode(data).decode()


@pytest.fixture(params=["tcp", "grpc"])
def peers(go_server, tmp_path, request):
    with Cluster(tmp_path, ("go", "py", "py"), request.param, go_server, timeout=300.0) as cluster:
        go, python = cluster.members["n1"], cluster.members["n2"]
        cluster.start("n1", "n2")
        cluster.bootstrap(python)
        servers = [cluster.entry(member) for member in cluster.members.values()]
        yield Peers(cluster, go, python, go.request("encode_configuration", servers=servers))


def test_python_follower_tolerates_a_faulty_go_leader(peers):
    commit_stops_at_the_last_matched_entry(peers)
    heartbeat_does_not_change_the_log(peers)
    stale_snapshot_does_not_roll_back(peers)
    snapshot_replaces_the_log_that_contradicts_it(peers)
    non_members_are_ignored(peers)
    protocol_error_matches_go(peers)


def commit_stops_at_the_last_matched_entry(peers):
    response = peers.append((1, 1), [(index, 2) for index in range(2, 9)], commit=3)
    assert response["Success"]
    peers.wait_for("w-2-2", "w-3-2")
    # Send a duplicate entry with the commit index of a longer log, in which entries 5 to 8 may differ.
    response = peers.append((3, 2), [(4, 2)], commit=8)
    assert response["Success"]
    peers.wait_for("w-2-2", "w-3-2", "w-4-2")
    assert peers.python.status()["commit_index"] == 4


def heartbeat_does_not_change_the_log(peers):
    response = peers.append((0, 0), [], commit=0)
    assert response["Success"] and response["LastLog"] == 8
    now = peers.python.status()
    assert (now["last_index"], now["commit_index"]) == (8, 4)


def stale_snapshot_does_not_roll_back(peers):
    """A Go leader resends a snapshot if the response is lost, and a Go follower then rolls back."""
    assert peers.snapshot(2, 2, [b"w-2-2"])["Success"]
    assert peers.commands() == ["w-2-2", "w-3-2", "w-4-2"]
    now = peers.python.status()
    assert (now["last_index"], now["commit_index"]) == (8, 4)


def snapshot_replaces_the_log_that_contradicts_it(peers):
    """A Go follower would keep entries 7 and 8, and reject everything after the snapshot forever."""
    before = [b"w-2-2", b"w-3-2", b"w-4-2", b"w-5-3", b"w-6-3"]
    assert peers.snapshot(6, 3, before, term=3)["Success"]
    response = peers.append((6, 3), [(7, 3)], commit=7, term=3)
    assert response["Success"]
    peers.wait_for(*[each.decode() for each in before], "w-7-3")
    assert peers.python.status()["last_index"] == 7


def non_members_are_ignored(peers):
    before = peers.python.status()
    vote = {"Term": 99, "LastLogIndex": 99, "LastLogTerm": 99, "Candidate": text(b"10.0.0.9:1")}
    assert not peers.call("request_vote", vote, id="stranger")["Granted"]
    try:
        peers.call("timeout_now", {}, id="stranger")
    except OperationError:
        pass
    now = peers.python.status()
    assert (now["term"], now["state"], now["leader"]) == (before["term"], "Follower", "n1")


def protocol_error_matches_go(peers):
    request = {"Term": 3, "PrevLogEntry": 7, "PrevLogTerm": 3, "LeaderCommitIndex": 7}
    with pytest.raises(OperationError, match="operation not supported with current protocol version"):
        peers.call("append_entries", request, version=9)
    assert peers.call("append_entries", request)["Success"]
