"""Tests for requests whose sender id is missing, or whose sender address differs from the configuration."""

from contextlib import closing

import pytest

from pyraft import Configuration, Raft, Server
from pyraft.core.rpc_handlers import with_sender
from pyraft.errors import TransportError
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RequestVoteRequest, RpcHeader
from pyraft.transport import InmemNetwork, InmemTransport, TcpTransport
from tests.support.clusters import WAIT_TIMEOUT, Recorder, config, eventually

MEMBERS = Configuration.of_voters({"n1": "n1:1", "n2": "n2:1", "n3:1": "n3:1"})


@pytest.mark.parametrize(
    ("sent", "means"),
    [
        (("n2:1", "n2:1"), "n2"),
        (("n3:1", "n3:1"), "n3:1"),  # some Go clusters use addresses as ids
        (("n2", "n2:1"), "n2"),
        (("n9:1", "n9:1"), "n9:1"),
        (("", ""), ""),
    ],
)
def test_sender_without_an_id_is_identified_by_its_address(sent, means):
    request = with_sender(RequestVoteRequest(RpcHeader(*sent), 5, 1, 1), MEMBERS)
    assert (request.header.id, request.header.addr) == (means, sent[1])


def test_a_member_of_an_old_go_version_is_elected_and_followed(tmp_path):
    """Before version 1.3.7, hashicorp/raft sends its address but no id."""
    network, members = InmemNetwork(), {"n1": "n1:1", "n2": "n2:1"}
    old = RpcHeader("n2:1", "n2:1")  # the transports decode a missing id as the address
    with closing(InmemTransport(network, "n2:1")) as go:
        store_of = {"fsm": Recorder(), "transport": InmemTransport(network, "n1:1"), "config": config(60.0)}
        with Raft.open(tmp_path / "n1", id="n1", **store_of) as raft:
            raft.bootstrap_cluster(Configuration.of_voters(members)).result(WAIT_TIMEOUT)
            n1 = Server("n1", "n1:1")
            assert go.call(n1, RequestVoteRequest(old, 5, 1, 1), WAIT_TIMEOUT).granted
            assert go.call(n1, AppendEntriesRequest(old, 5), WAIT_TIMEOUT).success
            assert (raft.leader_id, raft.leader_address) == ("n2", "n2:1")


def test_leader_reports_a_member_that_advertises_a_different_address(tmp_path):
    def start(id, transport, **options):
        return Raft.open(
            tmp_path / id, id=id, fsm=Recorder(), transport=transport, config=config(), **options
        )

    first, second = TcpTransport("127.0.0.1:0"), TcpTransport("127.0.0.1:0", advertise="localhost:0")
    own = second.local_address
    ours = own.replace("localhost", "127.0.0.1")
    with start("n1", first, bootstrap={"n1": first.local_address}) as raft, start("n2", second):
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.add_nonvoter("n2", ours).result(WAIT_TIMEOUT)
        says = f"call add_nonvoter('n2', '{own}')"
        eventually(
            lambda: any(says in text for text in raft.status().problems), "the problem suggests the fix"
        )
        raft.add_nonvoter("n2", own).result(WAIT_TIMEOUT)
        eventually(lambda: raft.status().problems == (), "the problem is cleared")


class Named:
    """A member that is configured by host name but advertises its IP address.

    Attributes:
        times: The number of heartbeats received.
    """

    def __init__(self, address, is_go):
        self.times = 0
        self._held = 0
        self._header = RpcHeader("n2", address)
        self._is_go = is_go

    def receive(self, rpc):
        request = rpc.request
        if not isinstance(request, AppendEntriesRequest):
            rpc.respond(TransportError("unexpected command"))
            return
        self.times += request.is_heartbeat
        self._held = max(self._held, request.prev_log_entry + len(request.entries))
        hint = 0 if self._is_go else self._held + 1  # hashicorp/raft sends no hint
        rpc.respond(AppendEntriesResponse(self._header, request.term, self._held, True, hint_index=hint))


@pytest.mark.parametrize("is_go", [True, False])
def test_address_mismatch_is_not_reported_for_a_go_member(tmp_path, is_go):
    """Go's transport always advertises an IP address.

    The leader must not suggest configuring that address, because it may later belong to another machine.
    """
    ours = TcpTransport("127.0.0.1:0")
    with closing(TcpTransport("127.0.0.1:0")) as theirs:
        number = theirs.local_address
        member = Named(number, is_go)
        theirs.serve(member)
        with Raft.open(
            tmp_path,
            id="n1",
            fsm=Recorder(),
            transport=ours,
            config=config(),
            bootstrap={"n1": ours.local_address},
        ) as raft:
            raft.wait_for_leader(WAIT_TIMEOUT)
            raft.add_nonvoter("n2", number.replace("127.0.0.1", "localhost")).result(WAIT_TIMEOUT)
            eventually(lambda: member.times > 2, "the leader has handled the first response")
            assert any(number in text for text in raft.status().problems) is not is_go
