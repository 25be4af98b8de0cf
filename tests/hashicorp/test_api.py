"""Conformance rows 1 to 78 (see README.md) that no other test covers."""

import dataclasses

import pytest

from pyraft import (
    BatchingFSM,
    CantBootstrapError,
    Configuration,
    ConfigurationStore,
    EnqueueTimeoutError,
    LeadershipLostError,
    NotLeaderError,
    NotVoterError,
    RaftShutdownError,
    RaftState,
    Server,
    Suffrage,
    TransportError,
    has_existing_state,
)
from pyraft.core.rpc_handlers import handle_request, on_append_entries, on_request_pre_vote, on_request_vote
from pyraft.logstore import InmemStore, LogCache
from pyraft.messages import AppendEntriesRequest, InstallSnapshotRequest, RpcHeader
from pyraft.snapshots import InmemSnapshotStore
from pyraft.testing import local_cluster
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._grpc import entries as grpc_entries
from tests.support.clusters import (
    SINGLE_SERVER_TIMEOUT,
    STABLE_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    GatedRecorder,
    Recorder,
    config,
    eventually,
    members_of,
    shorten_timers,
    start_single_server,
)
from tests.support.logs import entries
from tests.support.nodes import append_request, pre_vote_request, scripted_cluster, server, vote_request

API_CALLS = {
    "apply": lambda raft: raft.apply(b"x"),
    "barrier": lambda raft: raft.barrier(),
    "add_voter": lambda raft: raft.add_voter("n2", "n2:1"),
    "add_nonvoter": lambda raft: raft.add_nonvoter("n2", "n2:1"),
    "remove_server": lambda raft: raft.remove_server("n1"),
    "demote_voter": lambda raft: raft.demote_voter("n1"),
    "snapshot": lambda raft: raft.snapshot(),
    "leadership_transfer": lambda raft: raft.leadership_transfer(),
    "verify_leader": lambda raft: raft.verify_leader(),
    "read_index": lambda raft: raft.read_index(),
    "campaign": lambda raft: raft.campaign(),
    "bootstrap_cluster": lambda raft: raft.bootstrap_cluster(Configuration.of_voters({"n1": "n1:1"})),
}


def test_row_2_calls_fail_after_shutdown_and_shutdown_is_idempotent():
    raft = start_single_server()
    raft.shutdown().result(WAIT_TIMEOUT)

    for name, call in API_CALLS.items():
        assert isinstance(call(raft).exception(WAIT_TIMEOUT), RaftShutdownError), name
    raft.shutdown().result(WAIT_TIMEOUT)


def test_row_3_bootstrapping_one_of_three_running_servers_forms_a_cluster():
    with Cluster(["n1"], settings=config(STABLE_TIMEOUT)) as cluster:
        del cluster.members["n1"]
        for id in ("n1", "n2", "n3"):
            cluster.join(id)
        first = Configuration.of_voters(cluster.addresses)
        one = cluster.members["n1"].raft

        one.bootstrap_cluster(first).result(WAIT_TIMEOUT)

        cluster.leader()
        cluster.write(3)
        cluster.check_nothing_lost()
        assert isinstance(one.bootstrap_cluster(first).exception(WAIT_TIMEOUT), CantBootstrapError)


def test_row_4_nonvoter_cannot_bootstrap():
    with Cluster(["n1"], settings=config(STABLE_TIMEOUT)) as cluster:
        new = cluster.join("n2")
        first = Configuration((Server("n3", "n3:1"), Server("n2", new.address, Suffrage.NONVOTER)))

        assert isinstance(new.raft.bootstrap_cluster(first).exception(WAIT_TIMEOUT), NotVoterError)


def test_row_7_server_has_existing_state_after_joining():
    store, snapshots = InmemStore(), InmemSnapshotStore()
    assert not has_existing_state(store, store, snapshots)

    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT)) as cluster:
        cluster.start().leader()
        joined = cluster.join("n2")
        assert not has_existing_state(joined.store, joined.store, joined.snapshots)
        cluster.change(lambda raft: raft.add_nonvoter("n2", joined.address))
        eventually(lambda: joined.raft.last_index > 0, "n2 has joined")
        cluster.stop("n2")
        assert has_existing_state(joined.store, joined.store, joined.snapshots)


def test_row_8_single_server_becomes_leader_and_applies():
    with Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT)) as cluster:
        raft = cluster.start().members["n1"].raft
        cluster.leader()

        future = raft.apply(b"test")

        assert future.result(WAIT_TIMEOUT) == future.response == 1
        assert future.index > 0
        assert cluster.members["n1"].fsm.applied == [b"test"]


def test_row_12_apply_on_follower_fails_with_not_leader(trio):
    follower = trio.followers(trio.leader())[0]
    future = follower.raft.apply(b"x")

    for _ in range(2):
        assert isinstance(future.exception(WAIT_TIMEOUT), NotLeaderError)


def test_row_14_apply_times_out_when_the_queue_is_full():
    fsm = GatedRecorder()
    raft = start_single_server(fsm, max_proposals=1, max_uncommitted_entries=1)
    try:
        raft.apply(b"stuck in the FSM")
        assert fsm.inside.wait(WAIT_TIMEOUT)
        futures = [raft.apply(b"x", timeout=0.001) for _ in range(3)]
        assert isinstance(futures[-1].exception(WAIT_TIMEOUT), EnqueueTimeoutError)
    finally:
        fsm.gate.set()
        raft.shutdown().result(WAIT_TIMEOUT)


class ConfigurationRecorder(Recorder, ConfigurationStore):
    def __init__(self):
        super().__init__()
        self.configurations = []

    def store_configuration(self, index, configuration):
        self.configurations.append((index, configuration))


def test_row_16_configuration_store_receives_every_configuration():
    with Cluster(["n1"], settings=config(STABLE_TIMEOUT), fsm=ConfigurationRecorder) as cluster:
        cluster.start().leader()
        for id in ("n2", "n3"):
            new = cluster.join(id)
            cluster.change(lambda raft, id=id, new=new: raft.add_voter(id, new.address, timeout=WAIT_TIMEOUT))

        for member in cluster.members.values():
            eventually(
                lambda m=member: len(m.fsm.configurations) == 3, f"{member.id} has three configurations"
            )
            sizes = [len(configuration.servers) for _, configuration in member.fsm.configurations]
            assert sizes == [1, 2, 3]
            indexes = [index for index, _ in member.fsm.configurations]
            assert indexes == sorted(indexes)


def test_row_17_a_removed_follower_stays_a_follower(trio):
    leader = trio.leader()
    removed = trio.followers(leader)[0]

    leader.raft.remove_server(removed.id).result(WAIT_TIMEOUT)

    for member in trio.members.values():
        eventually(lambda m=member: removed.id not in members_of(m.raft), f"{member.id} knows")
    assert removed.raft.state is RaftState.FOLLOWER


def test_row_19_removed_leader_without_shutdown_becomes_follower():
    with Cluster(settings=config(STABLE_TIMEOUT, shutdown_on_remove=False)) as cluster:
        leader = cluster.start().leader()

        leader.raft.remove_server(leader.id).result(WAIT_TIMEOUT)

        eventually(lambda: leader.raft.state is RaftState.FOLLOWER, "the server is a follower")
        assert isinstance(leader.raft.apply(b"x").exception(WAIT_TIMEOUT), NotLeaderError)
        assert leader.id not in members_of(leader.raft)


def test_row_20_half_of_a_split_cluster_cannot_shrink_to_gain_quorum():
    with Cluster(["n1", "n2", "n3", "n4"], settings=config(0.5)) as cluster:
        leader = cluster.start().leader()
        near, *far = cluster.followers(leader)
        cluster.cut_off_together(leader.id, near.id)

        # Without force, the leader would reject the request if it had already noticed the partition.
        error = leader.raft.remove_server(near.id, force=True).exception(WAIT_TIMEOUT)

        assert isinstance(error, LeadershipLostError | NotLeaderError)
        cluster.network.heal()
        cluster.write(1)
        left = members_of(cluster.leader().raft)  # the removal may or may not survive
        assert {leader.id, *(member.id for member in far)} <= set(left)
        cluster.check_nothing_lost(*left)


def test_row_21_adding_an_existing_voter_appends_an_identical_configuration(trio):
    leader = trio.leader()
    before = leader.raft.get_configuration()
    known = trio.followers(leader)[0]

    future = leader.raft.add_voter(known.id, known.address)
    future.result(WAIT_TIMEOUT)

    after = leader.raft.get_configuration()
    assert (after.configuration, after.index) == (before.configuration, future.index)
    assert after.index > before.index


def test_row_32_snapshot_without_new_entries_returns_the_latest_snapshot():
    with Cluster(
        ["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_snapshots=InmemSnapshotStore
    ) as cluster:
        raft = cluster.start().leader().raft
        eventually(lambda: raft.applied_index == raft.last_index, "the no-op is applied")
        first = raft.snapshot().result(WAIT_TIMEOUT)  # the bootstrap entry is enough for a snapshot
        assert raft.snapshot().result(WAIT_TIMEOUT) == first
        cluster.write(1)

        future = raft.snapshot()

        assert future.result(WAIT_TIMEOUT).index == raft.applied_index
        for _ in range(2):  # the snapshot can be opened more than once
            with future.open() as source:
                assert source.read() == b"\n".join(cluster.acknowledged)


def test_row_37_leader_steps_down_after_losing_its_only_follower():
    with Cluster(["n1", "n2"]) as cluster:
        leader = cluster.start().leader()
        other = cluster.followers(leader)[0]
        changes = leader.raft.leadership_changes()
        cluster.cut_off(other.id)
        shorten_timers(leader.raft)

        assert changes.get(WAIT_TIMEOUT) is False
        eventually(
            lambda: (leader.raft.leader_id, leader.raft.leader_address) == (None, None),
            "the leader is unknown",
        )
        assert leader.raft.last_contact is None or leader.raft.last_contact >= 0


def test_row_38_barrier_waits_for_all_earlier_commands(trio):
    leader = trio.leader()
    for n in range(100):
        leader.raft.apply(b"%d" % n)

    index = leader.raft.barrier().result(WAIT_TIMEOUT)

    assert len(leader.fsm.applied) == 100
    for member in trio.followers(leader):
        member.raft.wait_applied(index, WAIT_TIMEOUT)
        assert member.fsm.applied == leader.fsm.applied


def test_row_40_verify_leader_succeeds_on_a_single_server():
    with local_cluster(Recorder, 1) as [raft]:
        assert raft.verify_leader().result(WAIT_TIMEOUT) is None


def test_row_41_verify_leader_fails_if_a_peer_has_a_later_term():
    with scripted_cluster() as s:
        s.become_leader()
        later = s.raft.term + 5
        s.s2.mute = True
        s.s3.term = later

        error = s.raft.verify_leader().exception(WAIT_TIMEOUT)

        assert isinstance(error, NotLeaderError)
        eventually(lambda: s.raft.term >= later, "s1 adopts the later term")
        assert s.raft.leader_id is None or s.raft.state is not RaftState.LEADER


def test_row_42_verify_leader_succeeds_with_one_of_two_followers():
    with scripted_cluster() as s:
        s.become_leader()
        s.s3.mute = True

        assert s.raft.verify_leader().exception(WAIT_TIMEOUT) is None


@pytest.mark.parametrize(
    ("header", "leader"),
    [(RpcHeader("s2", "s2"), b""), (RpcHeader(), b"s2")],
    ids=["header", "deprecated field"],
)
def test_row_44_leader_is_read_from_the_header_or_the_deprecated_field(header, leader):
    from pyraft.transport import raft_transport_pb2 as pb

    message = pb.AppendEntriesRequest.FromString(
        grpc_entries.encode_append_entries(AppendEntriesRequest(header, 3))
    )
    message.leader = leader
    node = server("1", term=3)

    response = on_append_entries(node, grpc_entries.decode_append_entries(message.SerializeToString()))

    assert response.success
    assert node.state.leader == ("s2", "s2")


@pytest.mark.parametrize("without", [1, 2, 3])
def test_row_45_cluster_with_mixed_pre_vote_settings_elects_a_leader(without):
    ids = ["n1", "n2", "n3"]
    with Cluster(ids, settings=config(0.5)) as cluster:
        with_pre_vote = cluster.settings
        for number, id in enumerate(ids):
            cluster.settings = dataclasses.replace(with_pre_vote, pre_vote=number >= without)
            cluster.start(id)
        old = cluster.leader()
        cluster.write(1)

        cluster.cut_off(old.id)

        others = [id for id in ids if id != old.id]
        cluster.leader(others)
        cluster.write(1, among=others)
        cluster.network.heal()
        cluster.check_nothing_lost()


def test_row_46_partitioned_server_does_not_increment_its_term():
    with scripted_cluster(
        votes=False, heartbeat_timeout=0.05, election_timeout=0.05, leader_lease_timeout=0.05
    ) as s:
        s.s2.sends(append_request(2, leader="s2"))
        from pyraft.messages import RequestPreVoteRequest

        eventually(lambda: len(s.s3.received(RequestPreVoteRequest)) >= 3, "s1 retries the pre-vote")

        assert s.raft.term == 2


def following_s2(drawn="11", term=2):
    node = server(drawn, term=term)
    on_append_entries(node, append_request(term, leader="s2"))
    return node


def test_row_47_follower_with_live_leader_votes_only_for_leader_or_transfer():
    for candidate, transfer, granted in (("s2", False, True), ("s3", False, False), ("s3", True, True)):
        request = vote_request(3, last=(2, 1), candidate=candidate, transfer=transfer)
        assert on_request_vote(following_s2(), request).granted is granted, (candidate, transfer)


@pytest.mark.parametrize(
    ("version", "is_refused"), [(4, True), (-1, True), (3, False), (2, False), (1, True)]
)
def test_row_48_unsupported_protocol_version_is_rejected(version, is_refused):
    node = server("1", term=1)
    requests = [
        AppendEntriesRequest(RpcHeader("s2", "s2", version), 1),
        dataclasses.replace(vote_request(1, last=(1, 1)), header=RpcHeader("s2", "s2", version)),
        dataclasses.replace(pre_vote_request(1, last=(1, 1)), header=RpcHeader("s2", "s2", version)),
    ]

    for request in requests:
        response = handle_request(node, request)
        assert ("protocol version" in str(response)) is is_refused


def test_row_51_every_server_knows_the_leaders_id_and_address(trio):
    leader = trio.leader()

    for member in trio.members.values():
        eventually(
            lambda m=member: (m.raft.leader_id, m.raft.leader_address) == (leader.id, leader.address),
            f"{member.id} knows",
        )


def test_row_66_stored_configuration_matches_the_live_configuration(trio):
    from pyraft.core.state.node_state import NodeState

    leader = trio.leader()
    live = leader.raft.get_configuration()
    trio.stop(leader.id)

    offline = NodeState(leader.id, leader.store, leader.store)

    assert (offline.configuration, offline.configurations.latest_index) == (live.configuration, live.index)


def test_row_68_failed_write_through_cache_is_absent_after_restart():
    store = InmemStore()
    cache = LogCache(64, store)
    cache.store_logs(entries("111"))

    def full(logs):
        raise OSError("no space left")

    store.store_logs = full
    with pytest.raises(OSError, match="no space left"):
        cache.store_logs(entries("1", first=4))
    del store.store_logs

    assert cache.last_index() == 3
    assert server(store=store).state.log.last.index == 3
    again = LogCache(64, store)
    again.store_logs(entries("2", first=4))
    assert again.get_log(4).term == 2


def test_row_71_version_0_snapshot_with_invalid_peers_is_rejected():
    from pyraft.transport import raft_transport_pb2 as pb

    request = InstallSnapshotRequest(RpcHeader("s2", "s2"), 1, 1, 1, Configuration(), 1, 0)
    message = pb.InstallSnapshotRequest.FromString(grpc_codec.encode_install_snapshot(request))
    message.snapshot_version = 0
    message.peers = b"\x01bad"

    with pytest.raises(TransportError, match="failed to decode peers"):
        grpc_codec.decode_install_snapshot(message.SerializeToString())


def test_row_72_a_removed_server_gets_no_vote_and_its_term_is_not_adopted():
    node = server("11", term=2)

    response = on_request_vote(node, vote_request(50, last=(2, 1), candidate="s9"))

    assert (response.granted, node.state.hard_state.term) == (False, 2)


def test_row_73_cluster_stabilizes_after_adding_nonvoter_with_higher_term(trio):
    from pyraft.core.rules.election import HardState
    from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state

    new = trio._add_member("n4", joins=True)
    new.store = InmemStore()
    new.store.set(HARD_STATE_KEY, encode_hard_state(HardState(trio.leader().raft.term + 20)))
    trio._start(new, is_eager=False)
    later = new.raft.term

    trio.change(lambda raft: raft.add_nonvoter("n4", new.address))

    eventually(lambda: trio.leader().raft.term >= later, "the cluster adopts the term")
    trio.write(3)
    trio.check_nothing_lost()
    assert new.raft.state is RaftState.FOLLOWER
    trio.change(lambda raft: raft.add_voter("n4", new.address, timeout=WAIT_TIMEOUT))
    trio.write(1)


def test_row_74_a_follower_that_restarts_causes_no_election(trio):
    trio.write(1)
    leader = trio.leader()
    term = leader.raft.term
    one = trio.followers(leader)[0]

    trio.stop(one.id)
    trio.start(one.id)
    trio.write(2)
    trio.check_nothing_lost()

    assert (trio.leader() is leader, leader.raft.term) == (True, term)


def suffrage_of_s1(suffrage):
    others = (Server("s2", "s2"), Server("s3", "s3"))
    if suffrage is None:
        return Configuration(others)
    return Configuration((Server("s1", "s1", suffrage), *others))


@pytest.mark.parametrize(
    ("suffrage", "stands"),
    [(Suffrage.VOTER, True), (Suffrage.NONVOTER, False), (Suffrage.STAGING, False), (None, False)],
)
def test_row_75_only_voters_campaign_after_the_heartbeat_timeout(suffrage, stands):
    from pyraft.core.roles.follower import Follower

    node = server("1", term=1, configuration=suffrage_of_s1(suffrage))

    assert Follower(node)._may_campaign() is stands


def test_rows_77_and_78_follower_with_live_leader_pre_votes_only_for_the_leader():
    for candidate, granted in (("s2", True), ("s3", False)):
        node = following_s2()
        request = pre_vote_request(3, last=(2, 1), candidate=candidate)
        assert on_request_pre_vote(node, request).granted is granted, candidate


# AppendEntries cases that hashicorp/raft's tests list as missing

NO_ENTRIES = ""


@pytest.mark.parametrize(
    ("term", "prev", "sent", "success", "left"),
    [
        (1, (3, 1), "1", False, "112"),  # stale term
        (3, (0, 0), "112", True, "112"),  # all entries are duplicates
        (3, (3, 2), NO_ENTRIES, True, "112"),  # no entries
        (3, (3, 2), "33", True, "11233"),  # all entries are new
        (3, (1, 1), "1233", True, "11233"),  # duplicate and new entries
        (3, (0, 0), "333", True, "333"),  # all entries conflict
        (3, (1, 1), "133", True, "1133"),  # duplicate and conflicting entries
        (3, (3, 3), "3", False, "112"),  # the previous entry has a different term
        (3, (4, 3), "3", False, "112"),  # a gap
        (3, (99, 3), NO_ENTRIES, False, "112"),  # far past the end
    ],
)
def test_append_entries_outcomes(term, prev, sent, success, left):
    from tests.support.logs import terms

    node = server("112", term=2)

    response = on_append_entries(node, append_request(term, prev=prev, logs=entries(sent, first=prev[0] + 1)))

    assert (response.success, terms(node.state.log)) == (success, left)


class Batching(Recorder, BatchingFSM):
    """An FSM that accepts only batches, like hashicorp/raft's ``batchtest`` build tag."""

    def apply_batch(self, logs):
        return [Recorder.apply(self, log) for log in logs]

    def apply(self, log):
        raise AssertionError("in batches only")


def test_cluster_with_batching_fsm_loses_no_commands():
    with Cluster(settings=config(STABLE_TIMEOUT), fsm=Batching) as cluster:
        cluster.start().write(20)
        cluster.check_nothing_lost()


def test_row_124_an_empty_store_has_no_oldest_entry():
    store = InmemStore()
    assert store.first_index() == 0
    store.store_logs(entries("111", first=5))
    assert store.first_index() == 5
