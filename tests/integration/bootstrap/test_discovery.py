"""Tests for discovery, which a server runs when it starts with an empty disk.

The disk may be new or wiped. A wiped server has forgotten votes and acknowledgments that other servers rely
on, so it queries its peers first and does not vote until it has caught up.
"""

import logging
import random
import threading
from collections import defaultdict

import grpc
import pytest

from pyraft import CantBootstrapError, NotLeaderError, Raft, RaftState, Server, UnsupportedProtocolError
from pyraft.core.channels.channel import Channel
from pyraft.core.identity import admission
from pyraft.core.roles import discovery
from pyraft.messages import (
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    RequestVoteResponse,
    StandingRequest,
    StandingResponse,
)
from pyraft.transport import InmemTransport
from tests.support.clusters import (
    WAIT_TIMEOUT,
    Cluster,
    Member,
    Recorder,
    assert_no_thread_leak,
    config,
    eventually,
)

SHORT_TIMEOUT = 0.2
"""Election timeout, in seconds, for tests in which elections are expected to fail."""


@pytest.fixture(autouse=True)
def capture_info_logs(caplog):
    caplog.set_level(logging.INFO, "pyraft")


@pytest.fixture(autouse=True)
def _without_admissions(monkeypatch):
    """Give each server a channel that its peers do not know, so that no admission can end discovery."""
    monkeypatch.setattr(
        admission, "Channel", lambda node, name, respond: Channel(node, name + node.id, respond)
    )


class RecordingCluster(Cluster):
    """A cluster that records the leader of each term and counts vote requests and discovery responses."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.leaders = defaultdict(set)
        self.vote_requests = defaultdict(int)
        self.discovery_responses = defaultdict(int)
        self.watch()

    def watch(self):
        """Install the recording rule. ``heal`` removes every network rule, including this one."""
        self.network.drop(when=self._record)

    def heal(self):
        self.network.heal()
        self.watch()

    def _record(self, message):
        # Term 0 has no leader. Any leader whose commit is overdue sends probes for that term.
        if isinstance(message, AppendEntriesRequest) and message.term:
            self.leaders[message.term].add(message.header.id)
        elif isinstance(message, RequestVoteRequest | RequestPreVoteRequest):
            self.vote_requests[message.header.id] += 1
        elif isinstance(message, StandingResponse):
            self.discovery_responses[message.header.id] += 1
        return False

    def check_campaign_fails(self, candidate, voter, times=3):
        """Wait until ``candidate`` has campaigned ``times`` more times, then check that no leader was
        elected.
        """
        eventually(
            lambda: self.members[voter].raft.leader_id in (None, candidate),
            f"{voter} has forgotten the old leader",
        )
        before = self.vote_requests[candidate]
        eventually(
            lambda: self.vote_requests[candidate] >= before + 2 * times, f"{candidate} campaigns repeatedly"
        )
        for id in (candidate, voter):
            assert self.members[id].raft.state is not RaftState.LEADER
            assert self.members[id].raft.leader_id is None

    def check_one_leader_per_term(self):
        assert all(len(ids) == 1 for ids in self.leaders.values()), dict(self.leaders)


def hard_state(member):
    return member.raft._state.hard_state


def is_catching_up(member):
    return hard_state(member).catch_up is not None


def wipe_only_up_to_date_follower(cluster):
    """Commit writes on the leader and one follower only, then wipe that follower.

    Returns:
        The leader, the follower that was partitioned before the writes, and the wiped (stopped) follower.
    """
    stale = cluster.start().followers(of=cluster.leader())[0]
    cluster.write(5)
    cluster.check_nothing_lost()
    cluster.cut_off(stale.id)
    rest = [id for id in cluster.members if id != stale.id]
    cluster.write(10, among=rest)
    leader = cluster.leader(among=rest)
    victim = next(member for member in cluster.followers(of=leader) if member is not stale)
    cluster.stop(victim.id)
    cluster.wipe(victim.id)
    return leader, stale, victim


def check_wiped_server_recovers(cluster, leader, stale, victim):
    cluster.check_nothing_lost()
    eventually(lambda: not is_catching_up(victim), "the wiped server has caught up")
    cluster.check_one_leader_per_term()

    # Without the old leader only two voters remain, so the wiped server's vote is required.
    cluster.cut_off(leader.id)
    cluster.write(3, among=[stale.id, victim.id])
    cluster.heal()
    cluster.check_nothing_lost()
    cluster.check_one_leader_per_term()


def test_wiped_server_does_not_vote_before_it_reaches_the_leader(tmp_path):
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path, settings=config(SHORT_TIMEOUT)) as cluster:
        leader, stale, victim = wipe_only_up_to_date_follower(cluster)
        cluster.cut_off(leader.id)  # this also reconnects the stale follower

        cluster.start(victim.id)

        cluster.check_campaign_fails(stale.id, victim.id)
        assert victim.raft.last_index == 0
        assert hard_state(victim).term == 0
        assert type(victim.raft.apply(b"x").exception(timeout=WAIT_TIMEOUT)) is NotLeaderError
        cluster.heal()
        check_wiped_server_recovers(cluster, leader, stale, victim)


def entries_after(last):
    """Return a drop rule that matches requests with entries after index ``last``."""
    return lambda message: (
        isinstance(message, AppendEntriesRequest)
        and message.term > 0  # A leader gives way if its size probes are lost.
        and bool(message.entries)
        and message.entries[-1].index > last
    )


@pytest.mark.parametrize("reaches", [0, 4], ids=["nothing", "a log prefix"])
@pytest.mark.parametrize("pre_vote", [True, False], ids=["pre-vote", "no pre-vote"])
def test_catching_up_server_elects_neither_stale_server_nor_itself(tmp_path, reaches, pre_vote):
    """The wiped server reaches the leader, but loses it before it has the entries that it once acknowledged."""
    # One request at a time, because a dropped one also ends those that are still in its pipeline.
    settings = config(SHORT_TIMEOUT, max_append_entries=1, max_inflight_appends=1, pre_vote=pre_vote)
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path, settings=settings) as cluster:
        leader, stale, victim = wipe_only_up_to_date_follower(cluster)
        requests_before = cluster.vote_requests[victim.id]

        # The wiped server can reach both peers, but receives a shorter log than the stale server has.
        cluster.network.drop(dst=victim.address, when=entries_after(reaches))
        cluster.network.drop(dst=stale.address, when=entries_after(stale.raft.last_index))
        cluster.network.partition()
        cluster.start(victim.id)
        eventually(lambda: is_catching_up(victim), "the wiped server has a catch-up target")
        eventually(
            lambda: victim.raft.last_index == reaches, "the wiped server has every entry that is not dropped"
        )
        assert reaches < stale.raft.last_index < leader.raft.commit_index <= hard_state(victim).catch_up.index
        cluster.cut_off(leader.id)

        cluster.check_campaign_fails(stale.id, victim.id)
        assert cluster.vote_requests[victim.id] == requests_before, "the wiped server must not campaign"
        assert is_catching_up(victim)

        cluster.heal()
        check_wiped_server_recovers(cluster, leader, stale, victim)


def test_catch_up_target_survives_restart(tmp_path):
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path, settings=config(SHORT_TIMEOUT)) as cluster:
        leader, stale, victim = wipe_only_up_to_date_follower(cluster)
        for other in (stale, victim):
            cluster.network.drop(dst=other.address, when=entries_after(0))
        cluster.network.partition()
        cluster.start(victim.id)
        eventually(lambda: is_catching_up(victim), "the wiped server has a catch-up target")

        cluster.stop(victim.id)
        was = hard_state(victim).catch_up
        cluster.cut_off(leader.id)
        cluster.start(victim.id)

        assert hard_state(victim).catch_up == was
        cluster.check_campaign_fails(stale.id, victim.id)
        cluster.heal()
        check_wiped_server_recovers(cluster, leader, stale, victim)


def test_server_wiped_after_first_vote_does_not_vote_again_in_that_term(tmp_path):
    """n2 votes for a peer that persists the term; then the vote response and n2's disk are lost."""
    settings = config(0.5, pre_vote=False)
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path, settings=settings) as cluster:
        cluster.network.drop(when=lambda message: isinstance(message, RequestVoteResponse))
        cluster.start(*cluster.members)

        def vote_for_peer():
            state = hard_state(cluster.members["n2"])
            return state if state.voted_for in ("n1", "n3") else None

        voted = eventually(vote_for_peer, "n2 has voted for a peer")
        cluster.stop("n2")
        cluster.wipe("n2")

        cluster.start("n2")
        eventually(lambda: cluster.members["n2"].raft.last_index == 1, "discovery has finished")
        now = hard_state(cluster.members["n2"])
        assert now.term >= voted.term
        # Whether n2 bootstrapped in that term or has seen a later one, it has no unused vote in that term.
        assert now.term > voted.term or now.voted_for == "n2"
        assert now.catch_up is None

        cluster.heal()
        cluster.check_nothing_lost()
        cluster.check_one_leader_per_term()


def test_server_wiped_during_first_election_rejoins(tmp_path):
    """The server is wiped after the first message of the election, then after the second, and so on."""
    for count in range(1, 9):
        root = tmp_path / str(count)
        with assert_no_thread_leak(), RecordingCluster(root=root, settings=config(0.15)) as cluster:
            seen = threading.Semaphore(0)

            def count_messages(message, seen=seen):
                if not isinstance(message, StandingRequest):
                    seen.release()
                return False

            def is_early_vote(message, others=(cluster.members["n1"], cluster.members["n3"])):
                # A server that finds a leader during discovery may not vote, so the wipe would cost the quorum.
                have_bootstrapped = all(member.runs and member.raft.last_index for member in others)
                return isinstance(message, RequestVoteRequest) and not have_bootstrapped

            cluster.network.drop(when=is_early_vote)
            cluster.network.drop(when=count_messages)
            cluster.start(*cluster.members)
            for _ in range(count):
                assert seen.acquire(timeout=WAIT_TIMEOUT)
            cluster.stop("n2")
            cluster.wipe("n2")
            cluster.start("n2")
            cluster.check_nothing_lost()
            cluster.check_one_leader_per_term()


@pytest.mark.nightly
def test_three_servers_started_simultaneously_always_elect_a_leader():
    """Repeated many times, in memory and with short timeouts. All three servers must take part every time."""
    for _ in range(50):
        start_all_at_once()


def start_all_at_once():
    with assert_no_thread_leak(), Cluster(settings=config(0.1), arrives=True) as cluster:
        together = threading.Barrier(3)

        def start(id):
            together.wait()
            cluster.start(id)

        threads = [threading.Thread(target=start, args=[id]) for id in cluster.members]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(WAIT_TIMEOUT)
        cluster.check_nothing_lost()


def test_wiping_servers_one_at_a_time_loses_nothing(tmp_path):
    """Each server is wiped only after the previous one has caught up, while another is partitioned."""
    rng = random.Random(7)
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path, settings=config(0.2)) as cluster:
        cluster.start()
        cluster.check_nothing_lost()
        # A server that ran discovery late found a running cluster and must catch up first.
        eventually(
            lambda: not any(map(is_catching_up, cluster.members.values())), "all servers have caught up"
        )
        for _ in range(6):
            victim, away = rng.sample(sorted(cluster.members), 2)
            cluster.write(3)
            cluster.cut_off(away)
            rest = [id for id in cluster.members if id != away]
            cluster.write(3, among=rest)
            cluster.stop(victim)
            cluster.wipe(victim)
            cluster.start(victim)
            if rng.random() < 0.5:
                cluster.heal()
                cluster.write(2)
            cluster.heal()
            cluster.check_nothing_lost()
            eventually(
                lambda victim=victim: not is_catching_up(cluster.members[victim]), "the server has caught up"
            )
        cluster.check_one_leader_per_term()


class VoteCounter:
    """A wrapper that counts the vote requests sent through a transport."""

    def __init__(self, transport):
        self.votes = 0
        self._call = transport.call
        transport.call = self

    def __call__(self, peer, request, timeout):
        if isinstance(request, RequestVoteRequest | RequestPreVoteRequest):
            self.votes += 1
        return self._call(peer, request, timeout)


def test_wiped_server_waits_for_up_to_date_peer_over_grpc(tmp_path):
    with assert_no_thread_leak(), Cluster(root=tmp_path, settings=config(0.3), over_grpc=True) as cluster:
        stale = cluster.start().followers(of=cluster.leader())[0]
        rest = [id for id in cluster.members if id != stale.id]
        cluster.write(3)
        cluster.check_nothing_lost()
        cluster.stop(stale.id)
        cluster.write(5, among=rest)
        leader = cluster.leader(among=rest)
        victim = next(member for member in cluster.followers(of=leader) if member is not stale)
        cluster.stop(*rest)
        cluster.wipe(victim.id)

        cluster.start(stale.id, victim.id)
        counting = VoteCounter(stale.raft._transport)
        eventually(lambda: counting.votes >= 4, "the stale server campaigns repeatedly")
        assert {stale.raft.state, victim.raft.state} <= {RaftState.FOLLOWER, RaftState.CANDIDATE}
        assert victim.raft.last_index == 0

        cluster.start(leader.id)
        cluster.check_nothing_lost()
        eventually(lambda: not is_catching_up(victim), "the wiped server has caught up")
        cluster.stop(leader.id)
        cluster.write(2, among=[stale.id, victim.id])


# -- peers that do not support discovery --


class NoDiscoveryTransport(InmemTransport):
    """A transport whose peers appear to support the standard Raft RPCs but not the discovery request."""

    def call(self, peer, request, timeout):
        if isinstance(request, StandingRequest):
            raise UnsupportedProtocolError(f"{peer.id} does not know this call")
        return super().call(peer, request, timeout)


class OlderPeersCluster(RecordingCluster):
    """A cluster in which n2 and n3 are bootstrapped and n1 joins with an empty disk, without discovery
    support.
    """

    def transport(self, id):
        kind = NoDiscoveryTransport if id == "n1" else InmemTransport
        return kind(self.network, self.members[id].address)

    def start_new_server(self):
        self._arrives = True
        self.start("n1")
        return self.members["n1"]


def warned_about(peer, caplog):
    return any(
        record.levelno == logging.WARNING
        and f"peer={peer} cannot report its log position" in record.getMessage()
        for record in caplog.records
    )


def test_peers_without_discovery_and_no_elections_allow_bootstrap_with_warning(caplog):
    with assert_no_thread_leak(), OlderPeersCluster() as cluster:
        cluster.network.drop(
            when=lambda message: (
                isinstance(message, RequestVoteRequest | RequestPreVoteRequest) and message.term > 0
            )
        )
        cluster.start("n2", "n3")
        n1 = cluster.start_new_server()
        eventually(lambda: n1.raft.last_index == 1, "n1 has bootstrapped")
        assert warned_about("n2", caplog)
        assert warned_about("n3", caplog)
        assert not is_catching_up(n1)

        cluster.heal()
        cluster.check_nothing_lost()
        cluster.check_one_leader_per_term()


def test_peers_without_discovery_and_past_elections_require_catch_up(caplog):
    with assert_no_thread_leak(), OlderPeersCluster() as cluster:
        cluster.start("n2", "n3")
        cluster.write(3, among=["n2", "n3"])
        n1 = cluster.start_new_server()
        eventually(lambda: is_catching_up(n1), "n1 has discovered the cluster")
        cluster.check_nothing_lost()
        assert warned_about("n2", caplog)
        assert warned_about("n3", caplog)
        target_term = hard_state(n1).catch_up.term

        # No peer could report a catch-up index, so the first commit of the next term is the target.
        leader = cluster.leader(among=["n2", "n3"])
        cluster.stop(leader.id)
        cluster.start(leader.id)
        cluster.check_nothing_lost()
        eventually(lambda: not is_catching_up(n1), "n1 may vote")
        assert max(cluster.leaders) > target_term
        cluster.check_one_leader_per_term()


def test_grpc_peer_without_discovery_service_counts_as_responding(tmp_path, caplog, monkeypatch):
    """The peer serves only the RPCs that a hashicorp/raft server has."""
    from pyraft.transport import GrpcTransport, grpc_transport

    with assert_no_thread_leak(), Cluster(["n1"], settings=config(0.3), over_grpc=True) as cluster:
        known = {
            kind: method for kind, method in grpc_transport.METHODS.items() if kind is not StandingRequest
        }
        with monkeypatch.context() as older:
            older.setattr(grpc_transport, "METHODS", known)
            n2_transport = GrpcTransport("127.0.0.1:0")
        cluster.members["n2"] = Member("n2", n2_transport.local_address)
        cluster._transports["n2"] = n2_transport
        cluster.start("n2")
        cluster._arrives = True
        cluster.start("n1")
        n1 = cluster.members["n1"]
        eventually(lambda: n1.raft.last_index >= 1, "discovery has finished")
        assert warned_about("n2", caplog)
        cluster.check_nothing_lost()


def test_unrelated_grpc_service_on_peer_port_is_not_counted_as_peer(caplog):
    from concurrent.futures import ThreadPoolExecutor

    unrelated = grpc.server(ThreadPoolExecutor(2), options=[("grpc.so_reuseport", 0)])
    port = unrelated.add_insecure_port("127.0.0.1:0")
    unrelated.start()
    try:
        with Cluster(["n1"], settings=config(0.3), over_grpc=True, arrives=True) as cluster:
            cluster.members["n2"] = Member("n2", f"127.0.0.1:{port}")
            cluster.start("n1")
            eventually(
                lambda: "waiting for responses from 1 more server(s), n2" in caplog.text,
                "the wait is logged",
            )
            eventually(lambda: f"n2 at 127.0.0.1:{port}" in caplog.text, "the peer's error is logged")
            assert cluster.members["n1"].raft.last_index == 0
            assert not warned_about("n2", caplog)
    finally:
        unrelated.stop(None).wait(WAIT_TIMEOUT)


class MisroutedCluster(Cluster):
    """A cluster in which requests for n3 are delivered to n2."""

    def transport(self, id):
        swapped = self.members["n2"].address

        class MisroutedTransport(InmemTransport):
            def call(self, peer, request, timeout):
                address = swapped if peer.id == "n3" else peer.address
                return super().call(Server(peer.id, address), request, timeout)

        return MisroutedTransport(self.network, self.members[id].address)


def test_other_server_at_peer_address_is_not_counted_as_peer(caplog):
    with assert_no_thread_leak(), MisroutedCluster(arrives=True) as cluster:
        cluster.start("n1", "n2")
        eventually(lambda: "expected n3 at " in caplog.text, "the ID mismatch is logged")
        assert cluster.members["n1"].raft.last_index == 0


# -- waiting for peers, and interrupted discovery --


def test_server_waiting_for_peers_logs_it_and_persists_nothing(tmp_path, caplog):
    from pyraft import Configuration

    with assert_no_thread_leak(), Cluster(root=tmp_path) as cluster:
        cluster.start("n1", "n2")
        n1 = cluster.members["n1"]
        eventually(
            lambda: "n1" in caplog.text and "waiting for responses from 1 more" in caplog.text,
            "the problem is reported",
        )
        assert "n3" in caplog.text
        for member in (n1, cluster.members["n2"]):
            assert member.raft.last_index == 0
            assert hard_state(member).term == 0
            assert type(member.raft.apply(b"x").exception(timeout=WAIT_TIMEOUT)) is NotLeaderError
        error = n1.raft.bootstrap_cluster(Configuration.of_voters(cluster.addresses)).exception(WAIT_TIMEOUT)
        assert type(error) is CantBootstrapError
        assert "automatic bootstrap" in str(error)

        cluster.start("n3")
        cluster.check_nothing_lost()


def test_server_waiting_for_peers_shuts_down_promptly(tmp_path):
    with assert_no_thread_leak(), Cluster(root=tmp_path, settings=config(30.0)) as cluster:
        # Messages are dropped rather than rejected, so the discovery requests block.
        cluster.start("n1", "n2")
        cluster.network.drop()
        cluster.stop("n1", "n2")


class Crash(Exception):
    """An error that stops the main thread at the point of a simulated power failure."""


def test_crash_between_hard_state_and_bootstrap_entry_is_repaired_on_restart(tmp_path, monkeypatch):
    # The timeout is long enough that the other two do not elect a leader before n1 has queried them.
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path) as cluster:

        def crash(node, configuration):
            if node.id == "n1":
                raise Crash
            begin(node, configuration)

        begin = discovery.write_bootstrap_entry
        monkeypatch.setattr(discovery, "write_bootstrap_entry", crash)
        cluster.start(*cluster.members)
        n1 = cluster.members["n1"]
        assert n1.raft.wait_stopped(timeout=WAIT_TIMEOUT)
        assert hard_state(n1).voted_for == "n1"
        assert n1.raft.last_index == 0
        n1.raft.shutdown().result(timeout=WAIT_TIMEOUT)

        monkeypatch.setattr(discovery, "write_bootstrap_entry", begin)
        cluster.start("n1")
        cluster.check_nothing_lost()
        assert is_catching_up(n1) is False
        cluster.check_one_leader_per_term()


def test_crash_of_all_servers_during_discovery_is_repaired_on_restart(tmp_path, monkeypatch):
    with assert_no_thread_leak(), RecordingCluster(root=tmp_path) as cluster:

        def crash(node, configuration):
            raise Crash

        with monkeypatch.context() as patched:
            patched.setattr(discovery, "write_bootstrap_entry", crash)
            cluster.start(*cluster.members)
            # Servers that crashed early do not respond, so the others keep retrying.
            eventually(
                lambda: any(not member.runs for member in cluster.members.values()), "a server crashed"
            )
            cluster.stop(*cluster.members)
        cluster.start()
        cluster.check_nothing_lost()
        cluster.check_one_leader_per_term()


def test_directory_with_state_ignores_bootstrap_argument(tmp_path):
    with assert_no_thread_leak(), Cluster(root=tmp_path) as cluster:
        cluster.start().leader()
        cluster.write(3)
        cluster.check_nothing_lost()
        cluster.stop("n1")
        fsm = Recorder()
        n1 = cluster.members["n1"]
        others = {"n1": n1.address, "n8": "n8.test:1", "n9": "n9.test:1"}
        with Raft.open(
            str(cluster.directory("n1")),
            id="n1",
            fsm=fsm,
            bootstrap=others,
            transport=cluster.transport("n1"),
            config=cluster.settings,
        ) as raft:
            assert {server.id for server in raft._state.configuration.servers} == {"n1", "n2", "n3"}
            eventually(lambda: fsm.applied == cluster.acknowledged, "n1 rejoins its cluster")


def test_single_server_cluster_bootstraps_without_peers(tmp_path):
    with assert_no_thread_leak(), Cluster(["n1"], root=tmp_path, settings=config(0.05)) as cluster:
        cluster.start().leader()
        cluster.check_nothing_lost()


def test_new_cluster_bootstraps_once_all_voters_are_running(tmp_path):
    ids = [f"n{n}" for n in range(1, 6)]
    with assert_no_thread_leak(), RecordingCluster(ids, root=tmp_path) as cluster:
        cluster.start(*ids[:4])
        eventually(
            lambda: min(cluster.discovery_responses[id] for id in ids[:4]) >= 3,
            "all four have responded to each other",
        )
        assert [cluster.members[id].raft.last_index for id in ids[:4]] == [0] * 4

        cluster.start("n5")

        cluster.check_nothing_lost()


def test_wiped_server_waits_for_only_peer_that_knows_of_its_acknowledgment(tmp_path):
    """Of five servers, only the leader and the wiped server had an entry.

    The old leader may still count the wiped server's copy and commit the entry. If the wiped server helped
    the other three elect a leader, that entry would be lost.
    """
    ids = [f"n{n}" for n in range(1, 6)]
    with assert_no_thread_leak(), RecordingCluster(ids, root=tmp_path) as cluster:
        leader = cluster.start().leader()
        cluster.write(3)
        cluster.check_nothing_lost()
        victim, *three = cluster.followers(of=leader)
        cluster.cut_off_together(leader.id, victim.id)
        leader.raft.apply(b"a promise")
        eventually(
            lambda: (
                victim.raft.last_index == leader.raft.last_index or leader.raft.state is not RaftState.LEADER
            ),
            "the follower has the entry, or the leader stepped down",
        )
        cluster.stop(victim.id)
        cluster.wipe(victim.id)
        cluster.cut_off(leader.id)
        cluster.discovery_responses.clear()
        cluster.start(victim.id)

        eventually(
            lambda: all(cluster.discovery_responses[member.id] for member in three),
            "the other three have responded",
        )
        others = [member.id for member in three]
        cluster.write(3, among=others)  # these three form a quorum and keep working
        assert victim.raft.last_index == 0
        assert hard_state(victim).term == 0
        assert hard_state(victim).catch_up is None

        cluster.heal()
        cluster.check_nothing_lost()
        eventually(lambda: not is_catching_up(victim), "the wiped server may vote")
        cluster.check_one_leader_per_term()


def test_wiped_server_also_waits_for_voters_added_after_bootstrap(tmp_path, caplog):
    with Cluster(root=tmp_path, settings=config(0.5)) as cluster:
        cluster.start().write(3)
        new = cluster.join("n4")
        cluster.change(lambda raft: raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT))
        cluster.check_nothing_lost()
        victim = next(id for id in ("n1", "n2", "n3") if cluster.members[id].raft.state.value != "Leader")
        cluster.stop(victim)
        cluster.wipe(victim)
        cluster.stop("n4")  # n4 may be the only server that knows of an acknowledgment

        cluster.start(victim)
        eventually(
            lambda: "waiting for responses from 1 more server(s), n4" in caplog.text,
            "the missing peer is logged",
        )
        cluster.start("n4")

        cluster.check_nothing_lost()
