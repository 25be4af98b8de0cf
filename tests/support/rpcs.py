"""Requests and handlers for tests of the network transports."""

from queue import Queue

from pyraft.configuration import Configuration, Server
from pyraft.log import Log, LogType
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
)

HEADER = RpcHeader("a", "10.0.0.1:7000")
VOTE = RequestVoteRequest(HEADER, 7, 3, 2)
GRANTED = RequestVoteResponse(RpcHeader("b", "10.0.0.2:7000"), 7, True)


class Answering:
    """A handler that grants votes, acknowledges appends and reads snapshots."""

    def receive(self, rpc):
        rpc.respond(answer_to(rpc.request))

    def receive_snapshot(self, request, source):
        self.read = 0
        while data := source.read(1 << 20):
            self.read += len(data)
        return InstallSnapshotResponse(GRANTED.header, 7, True)


class QueueingHandler:
    """A handler that queues requests without responding."""

    def __init__(self):
        self.received = Queue()

    def receive(self, rpc):
        self.received.put(rpc)


def answer_to(request):
    if isinstance(request, RequestVoteRequest):
        return GRANTED
    return AppendEntriesResponse(GRANTED.header, 7, request.prev_log_entry, True)


def append(number, size=1, header=HEADER):
    return AppendEntriesRequest(header, 7, number, 7, (Log(number + 1, 7, LogType.COMMAND, b"x" * size),), 0)


def snapshot(size):
    return InstallSnapshotRequest(HEADER, 7, 42, 6, Configuration((Server("a", "a1"),)), 17, size)


def peer_of(transport):
    return Server("b", transport.local_address)
