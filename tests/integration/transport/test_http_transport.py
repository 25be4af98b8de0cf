"""Tests for ``BytesTransport`` in complete clusters, through the HTTP example."""

import hashlib
from contextlib import closing

import pytest

from examples.http_transport import HttpTransport
from pyraft import NotDeliveredError, TransportError
from pyraft.testing import check_transport
from pyraft.transport import BytesTransport
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, assert_no_thread_leak, config, eventually
from tests.support.disk_recorder import DiskRecorder
from tests.support.rpcs import VOTE, Answering, peer_of


class HttpCluster(Cluster):
    def _add_member(self, id, joins=False):
        self._connect = HttpTransport
        return super()._add_member(id, joins)


class Digesting(Recorder):
    def digest(self):
        return hashlib.sha256(b"".join(self.applied)).digest()


@pytest.mark.nightly
def test_transport_contracts_hold():
    check_transport(lambda: (HttpTransport("127.0.0.1:0"), HttpTransport("127.0.0.1:0")))


def test_only_a_failure_to_connect_counts_as_not_delivered():
    def hang_up(data):
        raise TransportError

    with closing(HttpTransport("127.0.0.1:0")) as ours, closing(HttpTransport("127.0.0.1:0")) as theirs:
        theirs.listen(hang_up)
        with pytest.raises(TransportError) as raised:
            ours.call(peer_of(theirs), VOTE, WAIT_TIMEOUT)
        assert raised.type is TransportError
        theirs.close()
        with pytest.raises(NotDeliveredError):
            ours.call(peer_of(theirs), VOTE, WAIT_TIMEOUT)


def test_bad_request_fails_alone():
    with closing(HttpTransport("127.0.0.1:0")) as transport:
        transport.serve(Answering())
        for data in (b"", b"junk", bytes(transport.MAX_BYTES + 1)):
            with pytest.raises(ConnectionError):
                transport.request(transport.local_address, data, WAIT_TIMEOUT)
        assert transport.call(peer_of(transport), VOTE, WAIT_TIMEOUT).granted


@pytest.mark.slow
def test_reads_requests_verification_and_membership_changes(tmp_path):
    settings = config(lease_reads=True)
    with assert_no_thread_leak(), HttpCluster(root=tmp_path, settings=settings, fsm=Digesting) as cluster:
        cluster.start().write(3)
        leader = cluster.leader()
        follower = cluster.followers(leader)[0]
        for member in (leader, follower):
            assert member.raft.read(lambda fsm: len(fsm.applied)).result(WAIT_TIMEOUT) >= 3
        leader.raft.answer_with(bytes.upper)
        assert follower.raft.ask(leader.id, b"hello").result(WAIT_TIMEOUT) == b"HELLO"
        assert follower.raft.verify_state().result(WAIT_TIMEOUT).outcome == "equal"
        cluster.join("n4")
        follower.raft.change_members(cluster.addresses).result(WAIT_TIMEOUT)
        cluster.change(lambda raft: raft.leadership_transfer("n4"))
        assert cluster.leader().id == "n4"
        cluster.check_nothing_lost()


@pytest.mark.slow
@pytest.mark.parametrize("fsm", [Recorder, DiskRecorder])
def test_wiped_member_receives_a_snapshot(tmp_path, fsm):
    settings = config(trailing_logs=1)
    with assert_no_thread_leak(), HttpCluster(root=tmp_path, settings=settings, fsm=fsm) as cluster:
        cluster.start().write(10, size=100_000)
        cluster.check_nothing_lost()
        for member in cluster.members.values():
            member.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(
            lambda: all(m.raft.status().first_index > 5 for m in cluster.members.values()), "compaction"
        )
        cluster.stop(*cluster.members)  # Otherwise the compacted entries are still cached.
        cluster.wipe("n1")
        cluster.start().check_nothing_lost()


def test_failure_to_listen_names_the_address():
    class Deaf(BytesTransport):
        local_address = "nowhere"
        request = close = print

        def listen(self, handler):
            raise FileNotFoundError("no such directory")

    with pytest.raises(TransportError, match="cannot listen on nowhere: no such directory"):
        Deaf().serve(None)
