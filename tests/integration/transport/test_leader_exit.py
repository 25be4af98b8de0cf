"""Detecting a leader's exit over real sockets, and connecting over a slow link."""

import socket
import threading
import time
from contextlib import ExitStack, suppress
from queue import Queue

import pytest

from pyraft import Raft
from pyraft.configuration import Server
from pyraft.messages import AppendEntriesRequest
from pyraft.runtime.resolver import Resolver
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport import GrpcTransport, TcpTransport
from pyraft.transport._dual import DualTransport
from pyraft.transport._tcp import exit_probe
from tests.support.clusters import WAIT_TIMEOUT, Recorder, assert_no_thread_leak, config, eventually
from tests.support.rpcs import GRANTED, HEADER, VOTE, Answering, append, peer_of

every_kind = pytest.mark.parametrize("kind", [GrpcTransport, TcpTransport, DualTransport])


class Watching(Answering):
    def __init__(self, leader):
        self.leader, self.gone = leader, threading.Event()

    def watch_leader(self):
        return self.leader.local_address, self.gone.set


def open_and_close_pipeline(leader, follower):
    replies = Queue()
    pipeline = leader.pipeline(peer_of(follower), replies.put, replies.put)
    pipeline.send(append(1))
    assert replies.get(timeout=WAIT_TIMEOUT).success
    pipeline.close()


@every_kind
@pytest.mark.parametrize("has_tls", [False, True])
def test_shutdown_of_the_leader_starts_an_election(make, authority, tmp_path, monkeypatch, has_tls):
    # On a busy machine, the leader may close its listener long after its pipelines.
    monkeypatch.setattr(exit_probe, "_TIMEOUT", WAIT_TIMEOUT)
    tls = authority("ours") if has_tls else None
    transports = {id: make(tls=tls) for id in "abc"}
    members = {id: transport.local_address for id, transport in transports.items()}
    with assert_no_thread_leak(), ExitStack() as stack:
        leader, *others = servers = [
            stack.enter_context(
                Raft.open(
                    tmp_path / id,
                    id=id,
                    fsm=Recorder(),
                    bootstrap=members,
                    config=config(60),
                    transport=transport,
                )
            )
            for id, transport in transports.items()
        ]
        eventually(lambda: all(raft.last_index for raft in servers))
        leader.campaign().result(WAIT_TIMEOUT)
        leader.apply(b"before", forward=True).result(WAIT_TIMEOUT)
        eventually(lambda: all(raft.applied_index == leader.last_index for raft in others))
        eventually(lambda: all(raft.apply(b"streamed", forward=True).result(WAIT_TIMEOUT) for raft in others))

        leader.shutdown().result(WAIT_TIMEOUT)

        eventually(lambda: all(raft.leader_id in ("b", "c") for raft in others))


@every_kind
@pytest.mark.parametrize("closed", ["leader", "follower"])
def test_probe_lasts_until_either_side_closes(make, monkeypatch, closed):
    monkeypatch.setattr(exit_probe, "_TIMEOUT", 2 * WAIT_TIMEOUT)
    leader = make(Answering())
    follower = make(handler := Watching(leader))
    open_and_close_pipeline(leader, follower)
    eventually(lambda: follower._probes)
    assert not handler.gone.wait(0.05)

    (leader if closed == "leader" else follower).close()

    eventually(lambda: not follower._probes and handler.gone.is_set() is (closed == "leader"))


@every_kind
def test_running_leader_is_not_reported_and_logs_nothing(make, authority, monkeypatch, caplog):
    monkeypatch.setattr(exit_probe, "_TIMEOUT", 0.1)
    leader = make(Answering(), tls=authority("ours"))

    assert not exit_probe.ExitProbe(
        ThreadRuntime(), Resolver(ThreadRuntime()), print, leader.local_address
    ).is_refused()

    eventually(lambda: not len(getattr(leader, "_inbound", ())))
    assert not caplog.records


@pytest.mark.parametrize("kind", [TcpTransport, DualTransport])
def test_other_calls_leave_the_connection_of_votes_and_heartbeats_alone(make):
    client, server = make(), make(Answering())
    counts = []

    for request in append(1), VOTE, AppendEntriesRequest(HEADER, 7), append(1), append(1):
        client.call(peer_of(server), request, WAIT_TIMEOUT)
        counts.append(len(server._inbound))

    assert counts == [1, 1, 1, 2, 2]


@pytest.mark.parametrize("kind", [DualTransport])
def test_handshake_does_not_use_up_the_timeout_of_a_call(make):
    server = make(Answering())

    def relay():
        address = "127.0.0.1", int(server.local_address.rpartition(":")[2])
        with suppress(OSError), listener.accept()[0] as near, socket.create_connection(address) as far:
            for _ in "handshake", "request":
                far.sendall(near.recv(4096))
                time.sleep(1.05)
                near.sendall(far.recv(4096))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        thread = threading.Thread(target=relay, daemon=True)
        thread.start()
        assert make().call(Server("b", f"127.0.0.1:{listener.getsockname()[1]}"), VOTE, 2.0) == GRANTED
        thread.join()


def test_probe_outlasts_a_stopping_server_that_still_accepts_connections(monkeypatch):
    monkeypatch.setattr(exit_probe, "_TIMEOUT", WAIT_TIMEOUT)
    runtime, listener = ThreadRuntime(), socket.create_server(("127.0.0.1", 0))
    probe = exit_probe.ExitProbe(runtime, Resolver(runtime), print, f"127.0.0.1:{listener.getsockname()[1]}")

    def stop_slowly():
        with listener:
            for _ in range(4):
                listener.accept()[0].close()

    threading.Thread(target=stop_slowly, daemon=True).start()

    assert probe.is_refused()
