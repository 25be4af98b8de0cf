"""Tests that a quorum keeps working despite peers that are unreachable, send garbage or never respond."""

import logging
import os
import socket
import threading

import grpc
import pytest

from pyraft import Raft, RaftState
from tests.support.clusters import (
    WAIT_TIMEOUT,
    Cluster,
    Member,
    Recorder,
    assert_no_thread_leak,
    config,
    eventually,
)


class Listener:
    """A listener that is not a Raft server, and sends fixed bytes on each connection."""

    def __init__(self, answer):
        self._answer = answer
        self._socket = socket.create_server(("127.0.0.1", 0))
        self._connections = []
        self.address = f"127.0.0.1:{self._socket.getsockname()[1]}"
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def _accept(self):
        while True:
            try:
                connection, _ = self._socket.accept()
                self._connections.append(connection)
                if self._answer:
                    connection.sendall(self._answer)
            except OSError:
                return

    def close(self):
        self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for connection in self._connections:
            connection.close()
        self._thread.join(WAIT_TIMEOUT)


GARBAGE = os.urandom(10_000)
BAD_PEERS = {
    "an unresolvable name": lambda: "no-such-host.invalid:7000",
    "a closed port": lambda: "127.0.0.1:1",
    "a peer that sends garbage": lambda: Listener(GARBAGE),
    "a peer with another protocol": lambda: Listener(b"220 mail.test ESMTP ready\r\n"),
    "a peer that never responds": lambda: Listener(b""),
}


@pytest.mark.parametrize("kind", BAD_PEERS)
def test_quorum_keeps_working_and_logs_the_faulty_peer(kind, caplog):
    caplog.set_level(logging.INFO, "pyraft")
    with assert_no_thread_leak():
        bad = BAD_PEERS[kind]()
        with Cluster(["n1", "n2"], over_grpc=True) as cluster:
            address = bad if isinstance(bad, str) else bad.address
            cluster.members["n3"] = Member("n3", address)
            cluster.start("n1", "n2")
            leader = cluster.leader(among=["n1", "n2"])
            cluster.write(among=["n1", "n2"])  # A new leader has yet to start its threads and streams.
            before = threading.active_count()
            cluster.write(20, among=["n1", "n2"])
            eventually(lambda: "failed to reach peer=n3" in caplog.text, "the unreachable peer is logged")
            cluster.check_nothing_lost("n1", "n2")

            assert leader.raft.failure is None
            # Retries must neither flood the log nor leak threads.
            failures = caplog.text.count("failed to reach peer=n3")
            assert failures <= 4, "expected one log line per outage, not per attempt"
            assert threading.active_count() <= before + 10
        if not isinstance(bad, str):
            bad.close()


def test_server_at_another_members_address_cannot_vote_for_that_member(caplog):
    caplog.set_level(logging.INFO, "pyraft")
    with assert_no_thread_leak(), Cluster(["n1", "n2", "n3"]) as cluster:
        n1, n2, n3 = cluster.members.values()
        n1.address, n2.address, n3.address = n2.address, n3.address, n1.address
        cluster.start()  # the configuration records these addresses
        cluster.write(3)
        cluster.stop("n1", "n2", "n3")
        n1.address, n2.address, n3.address = n2.address, n3.address, n1.address
        caplog.clear()
        cluster.start()  # each server now listens at another member's address

        eventually(lambda: "expected n3 at " in caplog.text, "the id mismatch is logged")
        assert RaftState.LEADER not in {member.raft.state for member in cluster.members.values()}
        assert {member.raft.term for member in cluster.members.values()} <= {1, 2}, "pre-votes fail, too"


def test_bootstrapping_server_logs_which_peers_it_is_waiting_for(tmp_path, caplog):
    caplog.set_level(logging.INFO, "pyraft")
    with (
        assert_no_thread_leak(),
        Cluster(["n1", "n2"], root=tmp_path, over_grpc=True) as cluster,
    ):
        cluster.members["n3"] = Member("n3", "no-such-host.invalid:7000")
        cluster.start("n1", "n2")
        for words in (
            "waiting for responses from 1 more server(s), n3",
            "the disk is empty",
            "no-such-host.invalid:7000",
        ):
            eventually(lambda words=words: words in caplog.text, f"the log says: {words}")
        with pytest.raises(TimeoutError, match="has no known leader"):
            cluster.members["n1"].raft.wait_for_leader(timeout=0.01)


GARBAGE_REQUESTS = {
    "random bytes": GARBAGE,
    "an HTTP/1.1 request": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "an HTTP/2 preface, then garbage": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + GARBAGE,
    "a TLS client hello": bytes.fromhex("16030100") + GARBAGE,
    "a frame that claims 16 MiB": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
    + b"\xff\xff\xff\x00\x00\x00\x00\x00\x01",
}


def test_garbage_on_the_member_port_does_not_disrupt_the_cluster():
    with assert_no_thread_leak(), Cluster(over_grpc=True) as cluster:
        leader = cluster.start().leader()
        cluster.write()
        term = leader.raft.term
        sockets = []
        for member in cluster.members.values():
            host, port = member.address.split(":")
            for garbage in GARBAGE_REQUESTS.values():
                one = socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT)
                one.sendall(garbage)
                sockets.append(one)
            sockets += [socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) for _ in range(20)]

        cluster.write(20)  # while all these connections are open
        for one in sockets:
            one.close()
        cluster.check_nothing_lost()
        assert all(member.raft.failure is None for member in cluster.members.values())
        assert leader.raft.term == term


METHODS = [
    "AppendEntries",
    "RequestVote",
    "RequestPreVote",
    "TimeoutNow",
    "AppendEntriesPipeline",
    "NoSuchMethod",
]


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xff" * 50, GARBAGE, b"\x0a\xff\xff\xff\xff\x0f", b"\x32\x05\xff\xff\xff\xff\xff"],
    ids=["empty", "ones", "random", "a length beyond the end", "an invalid entry"],
)
def test_garbage_grpc_payload_does_not_hang_or_disrupt_the_cluster(payload):
    with assert_no_thread_leak(), Cluster(over_grpc=True) as cluster:
        leader = cluster.start().leader()
        cluster.write(3)
        term = leader.raft.term
        for member in cluster.members.values():
            with grpc.insecure_channel(member.address) as channel:
                for method in METHODS:
                    path = f"/RaftTransport/{method}"
                    try:
                        if "Pipeline" in method:
                            list(channel.stream_stream(path)(iter([payload] * 3), timeout=WAIT_TIMEOUT))
                        else:
                            channel.unary_unary(path)(payload, timeout=WAIT_TIMEOUT)
                    except grpc.RpcError as error:
                        assert error.code() is not grpc.StatusCode.DEADLINE_EXCEEDED, method
        cluster.write(3)
        cluster.check_nothing_lost()
        assert all(member.raft.failure is None for member in cluster.members.values())
        assert leader.raft.state is not None
        assert max(member.raft.term for member in cluster.members.values()) == term


def test_newly_opened_server_can_be_shut_down_immediately(tmp_path):
    listener = Listener(b"")
    with assert_no_thread_leak():
        raft = Raft.open(
            str(tmp_path),
            id="n1",
            fsm=Recorder(),
            address="127.0.0.1:0",
            config=config(5.0),
        )
        with raft:
            pass
    listener.close()
