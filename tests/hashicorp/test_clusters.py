"""Conformance rows (see README.md) that need a running cluster and that no other test covers."""

import random
import threading

import pytest

from pyraft import (
    ConfigError,
    Configuration,
    LeadershipTransferInProgressError,
    Log,
    LogType,
    NotAppliedError,
    OutcomeUnknownError,
    RaftState,
    Server,
    Suffrage,
)
from pyraft.core.leader.leader import Leader
from pyraft.core.reads.reader import ReadIndexThread
from pyraft.core.state.events import PeerMatched, TransferRequested
from pyraft.futures import RaftFuture
from pyraft.logstore import InmemStore
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
    TimeoutNowRequest,
    TimeoutNowResponse,
)
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._grpc import codec as wire_snapshots
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, Cluster, config, eventually, members_of
from tests.support.nodes import NO_SNAPSHOTS, server


def test_row_11_a_follower_that_missed_a_hundred_entries_catches_up(trio):
    behind = trio.followers(trio.leader())[0]
    trio.cut_off(behind.id)
    others = [id for id in trio.members if id != behind.id]
    trio.write(100, among=others)
    assert len(behind.fsm.applied) < 100

    trio.network.heal()

    trio.check_nothing_lost()
    assert behind.raft.last_contact is not None


class Monotonic(InmemStore):
    """A log store that allows no gaps, like raft-wal."""

    def is_monotonic(self):
        return True


@pytest.mark.parametrize("kind", [InmemStore, Monotonic])
def test_row_24_restart_from_a_snapshot_leaves_the_log_unchanged(kind):
    settings = config(0.05, trailing_logs=5, restore_committed_logs=False)
    made = dict(settings=settings, make_store=lambda id: kind(), make_snapshots=InmemSnapshotStore)
    with Cluster(["n1"], **made) as cluster:
        cluster.start().write(20)
        member = cluster.members["n1"]
        position = member.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(
            lambda: member.store.first_index() == member.store.last_index() - 4, "the log is compacted"
        )
        cluster.stop("n1")
        before = (member.store.first_index(), member.store.last_index())

        raft = cluster._from_parts(member, cluster.transport("n1"))

        assert (member.store.first_index(), member.store.last_index()) == before
        assert raft.applied_index == raft.commit_index == position.index
        raft.shutdown().result(WAIT_TIMEOUT)


class StoreWithoutCommitIndex(InmemStore):
    """A log store that does not persist the commit index, which is optional for a LogStore."""

    def get_commit_index(self):
        return 0


def test_row_27_a_store_without_a_commit_index_starts_and_waits_for_a_leader():
    with Cluster(settings=config(STABLE_TIMEOUT), make_store=lambda id: StoreWithoutCommitIndex()) as cluster:
        cluster.start().write(5)
        cluster.check_nothing_lost()
        cluster.stop(*cluster.members)

        one = cluster.members["n1"]
        cluster.start("n1")
        assert (one.raft.applied_index, one.raft.commit_index) == (0, 0)
        cluster.start()

        cluster.check_nothing_lost()


def test_row_36_removed_follower_can_rejoin(trio):
    leader = trio.leader()
    back = trio.followers(leader)[0]
    leader.raft.remove_server(back.id).result(WAIT_TIMEOUT)
    others = [id for id in trio.members if id != back.id]
    trio.write(3, among=others)

    trio.change(lambda raft: raft.add_voter(back.id, back.address, timeout=WAIT_TIMEOUT))

    trio.write(3)
    trio.check_nothing_lost()
    for member in trio.members.values():
        eventually(lambda m=member: len(members_of(m.raft)) == 3, f"{member.id} knows three members")


def transfer_target(servers, matches):
    """Return the transfer target that the leader s1 picks, or the error message."""
    node = server("1", term=2, configuration=Configuration(servers))
    spawned = []
    node.spawn = lambda name, run: spawned.append(name)
    node.snapshots = NO_SNAPSHOTS
    leader = Leader(node, ReadIndexThread(node))
    leader._start()
    for id, index in matches.items():
        leader._on_matched(PeerMatched(leader._peers.replication(id), index))
    future = RaftFuture(node.runtime)
    leader._transfers.start(TransferRequested(future, None, None))
    node.notifier.stop()
    node.notifier.run()
    if future.done():
        return str(future.exception(0))
    return leader._transfers._target.id


S1, S2, S3 = (Server(id, id) for id in ("s1", "s2", "s3"))
N4 = Server("s4", "s4", Suffrage.NONVOTER)


@pytest.mark.parametrize(
    ("servers", "matches", "target"),
    [
        ((S1, S2, S3), {"s2": 1, "s3": 2}, "s3"),
        ((S1, S2, S3), {"s2": 2, "s3": 1}, "s2"),
        ((S1, S2, N4), {"s4": 2}, "s2"),
        ((S2, S1), {}, "s2"),
        ((S1,), {}, "s1 is the only voter"),
        ((S1, N4), {"s4": 2}, "s1 is the only voter"),
    ],
)
def test_rows_53_and_64_transfer_picks_the_most_up_to_date_voter(servers, matches, target):
    assert target in transfer_target(servers, matches)


@pytest.mark.parametrize("size", [3, 7])
def test_rows_56_57_and_90_transfer_reaches_its_target_during_writes(size):
    with Cluster([f"n{n}" for n in range(size)], settings=config(STABLE_TIMEOUT)) as cluster:
        cluster.start().leader()
        over = threading.Event()
        unexpected = []

        def write():
            number = 0
            while not over.is_set():
                number += 1
                try:
                    cluster.leader().raft.apply(b"w%d" % number).result(WAIT_TIMEOUT)
                except NotAppliedError, OutcomeUnknownError:
                    pass
                except Exception as error:
                    unexpected.append(error)
                    return

        writer = threading.Thread(target=write)
        writer.start()
        try:
            for _ in range(2):
                old = cluster.leader()
                target = cluster.followers(old)[-1]
                old.raft.leadership_transfer(target.id, target.address).result(WAIT_TIMEOUT)
                eventually(lambda t=target: t.raft.state is RaftState.LEADER, f"{target.id} leads")
        finally:
            over.set()
            writer.join(WAIT_TIMEOUT)
        assert unexpected == []
        cluster.check_nothing_lost()


def test_row_59_transfer_to_wrong_address_is_rejected(trio):
    leader = trio.leader()
    target = trio.followers(leader)[0]

    with pytest.raises(ConfigError, match=rf"{target.id} is at '{target.address}', not 'elsewhere:1'"):
        leader.raft.leadership_transfer(target.id, "elsewhere:1").result(WAIT_TIMEOUT)

    trio.write(1)


def test_row_62_leader_rejects_requests_during_transfer(trio):
    leader = trio.leader()
    target = trio.followers(leader)[0]
    trio.network.drop(dst=target.address, when=lambda message: bool(getattr(message, "entries", ())))
    trio.write(1, among=[leader.id])
    transfer = leader.raft.leadership_transfer(target.id)

    for call in (
        lambda: leader.raft.apply(b"x"),
        lambda: leader.raft.barrier(),
        lambda: leader.raft.leadership_transfer(),
    ):
        assert isinstance(call().exception(WAIT_TIMEOUT), LeadershipTransferInProgressError)
    assert leader.raft.verify_leader().exception(WAIT_TIMEOUT) is None
    change = leader.raft.add_nonvoter("n9", "n9:1")  # is queued during the transfer
    trio.network.heal()

    transfer.result(WAIT_TIMEOUT)
    assert isinstance(change.exception(WAIT_TIMEOUT), NotAppliedError)


def test_rows_79_84_and_85_a_cluster_grows_loses_servers_and_shrinks_again():
    settings = config(STABLE_TIMEOUT, snapshot_threshold=20, snapshot_interval=0.02, trailing_logs=5)
    with Cluster(["n1"], settings=settings, make_snapshots=InmemSnapshotStore) as cluster:
        cluster.start().write(10)
        for id in ("n2", "n3", "n4", "n5"):
            new = cluster.join(id)
            cluster.change(lambda raft, id=id, new=new: raft.add_voter(id, new.address, timeout=WAIT_TIMEOUT))
            cluster.write(10)
        cluster.check_nothing_lost()

        away = cluster.followers(cluster.leader())[0].id
        cluster.stop(away)
        present = [id for id in cluster.members if id != away]
        cluster.write(60, among=present)
        cluster.start(away)
        cluster.check_nothing_lost()

        leader = cluster.leader()
        gone = [member.id for member in cluster.followers(leader)][:2]
        for id in gone:
            cluster.change(lambda raft, id=id: raft.remove_server(id))
        cluster.stop(*gone)
        left = [id for id in cluster.members if id not in gone]
        cluster.write(5, among=left)
        last = cluster.leader(left)
        cluster.stop(last.id)
        two = [id for id in left if id != last.id]
        cluster.write(5, among=two)
        cluster.check_nothing_lost(*two)
        assert set(members_of(cluster.leader(two).raft)) == set(left)


def test_row_87_server_removed_while_partitioned_does_not_disrupt_the_cluster(trio):
    leader = trio.leader()
    away = trio.followers(leader)[0]
    trio.cut_off(away.id)
    others = [id for id in trio.members if id != away.id]
    leader.raft.remove_server(away.id).result(WAIT_TIMEOUT)
    trio.write(3, among=others)
    term = leader.raft.term

    trio.network.heal()
    away.raft.campaign().exception(WAIT_TIMEOUT)

    trio.write(3, among=others)
    trio.check_nothing_lost(*others)
    assert leader.raft.term == term


# Rows 172 to 181: a thousand random messages of each type


class RandomValues:
    """A generator of random message field values."""

    def __init__(self, seed):
        self.rng = random.Random(seed)

    def number(self):
        return self.rng.choice([0, 1, 127, 128, 2**32, 2**63 - 1, self.rng.getrandbits(40)])

    def text(self):
        return "".join(self.rng.choices("abcé:.0 ☃", k=self.rng.randrange(20)))

    def name(self):
        return "x" + self.text()

    def bytes(self):
        return self.rng.randbytes(self.rng.choice([0, 1, 5, 300]))

    def yes(self):
        return self.rng.random() < 0.5

    def header(self):
        return RpcHeader(self.name(), self.text(), 3)

    def log(self):
        kind = self.rng.choice([LogType.COMMAND, LogType.NOOP, LogType.BARRIER, LogType.CONFIGURATION])
        return Log(self.number(), self.number(), kind, self.bytes(), self.bytes(), self.number())

    def configuration(self):
        servers = [Server(self.name(), self.name(), self.rng.choice(list(Suffrage))) for _ in range(3)]
        return Configuration(servers)


def random_message(kind, d):
    header, n = d.header(), d.number
    return {
        AppendEntriesRequest: lambda: kind(
            header, n(), n(), n(), [d.log() for _ in range(d.rng.randrange(4))], n()
        ),
        AppendEntriesResponse: lambda: kind(header, n(), n(), d.yes(), d.yes()),
        RequestVoteRequest: lambda: kind(header, n(), n(), n(), d.yes()),
        RequestVoteResponse: lambda: kind(header, n(), d.yes()),
        RequestPreVoteRequest: lambda: kind(header, n(), n(), n()),
        RequestPreVoteResponse: lambda: kind(header, n(), d.yes()),
        TimeoutNowRequest: lambda: kind(header, n()),
        TimeoutNowResponse: lambda: kind(header),
        InstallSnapshotRequest: lambda: kind(
            header, n(), n(), n(), d.configuration(), n(), d.rng.getrandbits(40)
        ),
        InstallSnapshotResponse: lambda: kind(header, n(), d.yes()),
    }[kind]()


def round_trip(message):
    kind = type(message)
    if kind is InstallSnapshotRequest:
        return wire_snapshots.decode_install_snapshot(wire_snapshots.encode_install_snapshot(message))[0]
    if kind is InstallSnapshotResponse:
        return wire_snapshots.decode_install_snapshot_response(
            wire_snapshots.encode_install_snapshot_response(message)
        )
    for request, method in grpc_codec.METHODS.items():
        if kind is request:
            return method.decode_request(method.encode_request(message))
        if kind.__name__ == request.__name__.removesuffix("Request") + "Response":
            return method.decode_response(method.encode_response(message))
    raise AssertionError(kind)


KINDS = [
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    TimeoutNowRequest,
    TimeoutNowResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
]


@pytest.mark.parametrize("kind", KINDS)
def test_rows_172_to_181_every_message_field_survives_a_round_trip(kind):
    d = RandomValues(kind.__name__)
    for _ in range(1000):
        sent = random_message(kind, d)
        got = round_trip(sent)
        if kind is AppendEntriesRequest:
            assert list(got.entries) == list(sent.entries)
            assert (got.header, got.term, got.prev_log_entry) == (sent.header, sent.term, sent.prev_log_entry)
            assert got.prev_log_term == sent.prev_log_term
            assert got.leader_commit_index == sent.leader_commit_index
        else:
            assert got == sent


def test_row_131_address_survives_a_round_trip():
    d = RandomValues("addresses")
    for _ in range(200):
        header = d.header()
        assert round_trip(TimeoutNowResponse(header)).header == header
