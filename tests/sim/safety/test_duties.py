"""A state machine follows the same rules however its member starts, and pyraft's requests have their own channels."""

import decimal
from contextlib import contextmanager
from decimal import Decimal

import pytest

from pyraft import (
    FSM,
    CommandFailedError,
    Config,
    EnqueueTimeoutError,
    Log,
    NotAppliedError,
    NotLeaderError,
    RaftShutdownError,
    Replicated,
    Sessions,
    Store,
    command,
)
from pyraft.core.channels.rpc import NoListenerError
from pyraft.raft import RaftInternals
from pyraft.server import Gateway
from pyraft.store import commands, encode_call, extensions, read_answer
from pyraft.store._duties import enabling
from pyraft.store._duties.requests import describe_request
from pyraft.store.versions import BASELINE, MAX_VERSION
from pyraft.testing import SimCluster

HOUR = 4.0


class Ledger(Replicated):
    """The second command gives 0.12 if it starts with the default decimal context, and 0.13 under the oldest rules."""

    def __init__(self):
        self.amounts = []

    @command
    def round_up(self) -> None:
        decimal.getcontext().rounding = decimal.ROUND_HALF_UP

    @command
    def add_half(self) -> None:
        self.amounts.append(str((Decimal("0.25") / 2).quantize(Decimal("0.01"))))


CALLS = [encode_call(Ledger.round_up), encode_call(Ledger.add_half)]


@pytest.fixture
def short_hour(monkeypatch):
    monkeypatch.setattr(enabling, "_ROLLBACK_SECONDS", HOUR)
    monkeypatch.setattr(enabling, "_POLL_SECONDS", 1.0)


@contextmanager
def gateways(servers):
    opened = [Gateway(server.raft, server.fsm, runtime=server.raft._runtime) for server in servers]
    try:
        yield opened
    finally:
        for gateway in opened:
            gateway.close()


def store_cluster(**options):
    return SimCluster(3, 1, fsm=lambda: Sessions(Store()), **options)


def versions(cluster):
    return {server.fsm.cluster_version for server in cluster.servers.values()}


def submit(server, data=b"", extension=b""):
    return read_answer(server.raft.apply_log(Log(data=data, extensions=extension), 10, forward=True).result())


def follower(cluster):
    return next(server for server in cluster.servers.values() if server is not cluster.leader())


def amounts(cluster):
    for server in cluster.servers.values():
        server.raft.read_index(10).result()
    return [getattr(server.fsm, "fsm", server.fsm).amounts for server in cluster.servers.values()]


@pytest.mark.parametrize("id", ["n1", "n2", "n3"])
def test_commands_from_before_the_first_election_follow_the_newest_rules(id):
    with SimCluster(3, 1, fsm=lambda: Sessions(Ledger())) as cluster:
        for future in [cluster.servers[id].raft.apply(data, 30, forward=True) for data in CALLS]:
            future.result()

        assert amounts(cluster) == [["0.12"]] * 3
        assert versions(cluster) == {MAX_VERSION}


def test_entries_of_an_own_protocol_keep_their_order_while_the_first_one_waits():
    with store_cluster() as cluster:
        raft = cluster.servers["n1"].raft
        entries = [Log(data=commands.add("a")), Log(extensions=extensions.open_session(60))] * 2
        futures = [raft.apply_log(entry, 30, forward=True) for entry in entries]
        for future in futures:
            future.result()

        assert [future.index for future in futures] == sorted(future.index for future in futures)


def test_a_shutdown_fails_the_commands_that_wait_for_the_first_election():
    with store_cluster() as cluster:
        raft = cluster.servers["n1"].raft
        futures = [raft.apply(commands.add("a"), forward=True) for _ in range(2)]
        raft.shutdown().result()

        assert [type(future.exception(5)) for future in futures] == [RaftShutdownError] * 2


def test_apply_does_not_block_while_commands_wait_for_the_first_election():
    with store_cluster() as cluster:
        raft, started_at = cluster.servers["n1"].raft, cluster.now
        futures = [raft.apply(commands.add("a"), forward=True) for _ in range(200)]
        assert cluster.now == started_at

        assert [future.result(30) for future in futures] == list(range(1, 201))


SMALL_QUEUES = [{"max_proposals": 4}, {"max_proposal_bytes": 4000, "max_command_bytes": 2000}]


@pytest.mark.parametrize("limits", SMALL_QUEUES)
def test_a_full_queue_blocks_apply_only_for_its_timeout_without_a_leader(limits):
    with store_cluster(config=Config(**limits)) as cluster:
        for id in "n2", "n3":
            cluster.crash(cluster.servers[id])
        raft, data, started_at = cluster.servers["n1"].raft, commands.add("a" * 1000), cluster.now
        waiting = [raft.apply(data, timeout, forward=True) for timeout in (None, 2, None, None)]

        assert isinstance(raft.apply(data, 1, forward=True).exception(0), EnqueueTimeoutError)
        assert cluster.now - started_at == pytest.approx(1, abs=0.1)
        assert isinstance(waiting[1].exception(1.5), NotAppliedError)
        assert all(isinstance(future.exception(31), NotAppliedError) for future in waiting)


@pytest.mark.parametrize("limits", SMALL_QUEUES)
def test_more_commands_than_the_queue_holds_outlast_the_first_election(limits):
    with store_cluster(config=Config(**limits)) as cluster:
        raft = cluster.servers["n1"].raft
        futures = [raft.apply(commands.add("a" * 1000), forward=True) for _ in range(20)]

        assert [future.result(30) for future in futures] == list(range(1, 21))


@pytest.mark.usefixtures("upgraded_cluster")
def test_a_leader_that_loses_its_quorum_rejects_the_commands_that_wait():
    with store_cluster() as cluster:
        leader = cluster.leader()
        cluster.partition(leader)
        futures = [leader.raft.apply(commands.add("a")), leader.raft.barrier()]
        cluster.run_until(lambda: leader.raft.leader_id is None)

        assert [type(future.exception(0.5)) for future in futures] == [NotLeaderError] * 2


@pytest.mark.usefixtures("upgraded_cluster", "short_hour")
def test_a_cluster_takes_the_baseline_version_at_once(lower_baseline):
    with store_cluster() as cluster:
        cluster.leader()
        cluster.run(HOUR - 1.5)
        assert versions(cluster) == {lower_baseline}

        cluster.run_until(lambda: versions(cluster) == {MAX_VERSION})


@pytest.mark.usefixtures("upgraded_cluster", "short_hour")
def test_a_leader_whose_state_is_wrong_raises_no_version(lower_baseline):
    with SimCluster(1, 1, fsm=lambda: Sessions(Store())) as cluster:
        leader = cluster.leader()
        cluster.run(1)  # The duties get their read index, which a refusal would deny them.
        refusal, last = RaftInternals(leader.raft).refusal, leader.raft.last_index
        refusal.set_replay("a result has changed")
        cluster.run(2 * HOUR)
        assert (versions(cluster), leader.raft.last_index) == ({lower_baseline}, last)

        refusal.set_replay("")
        cluster.run_until(lambda: versions(cluster) == {MAX_VERSION})


@pytest.mark.usefixtures("upgraded_cluster")
def test_a_followers_command_that_needs_a_version_ends_the_wait():
    with store_cluster() as cluster:
        submit(server := follower(cluster), commands.add("a/1"), extensions.do())

        assert submit(server, commands.delete_prefix("a/"), extensions.do()) == 1
        assert server.fsm.cluster_version == BASELINE


def test_a_failed_item_returns_and_no_session_expires_without_a_gateway():
    with store_cluster() as cluster:
        leader = cluster.leader()
        submit(leader, commands.enqueue("jobs", b"mail"), extensions.do())
        session = submit(leader, extension=extensions.open_session(0.2))
        for attempt in range(4):
            ticket = submit(leader, commands.acquire("jobs"), extensions.do(session, 2 * attempt + 1))[0]
            cluster.run_until(lambda: leader.fsm.store.grants(session))
            submit(leader, commands.release("jobs", ticket), extensions.do(session, 2 * attempt + 2))

        assert leader.fsm.store.queue_size("jobs").delayed == 1
        assert leader.fsm.is_open(session)


def test_every_command_keeps_its_result_while_a_class_moves_to_sessions():
    wrap = [lambda fsm: fsm]
    with SimCluster(3, 1, fsm=lambda: wrap[0](Ledger())) as cluster:
        cluster.leader()
        wrap[0] = Sessions
        for count, server in enumerate(cluster.servers.values(), 1):
            for writer in cluster.servers.values():
                for data in CALLS:
                    writer.raft.apply(data, 30, forward=True).result()
            cluster.crash(server)
            cluster.restart(server)

            assert amounts(cluster) == [["0.12"] * 3 * count] * 3


def test_a_store_without_sessions_names_the_remedy():
    (error,) = Store().apply_batch([Log(1, 1, data=commands.delete_prefix("a/"))])

    assert isinstance(error, CommandFailedError)
    assert (error.kind, "Sessions(Store())" in str(error)) == ("BadCommand", True)


@pytest.mark.parametrize("is_handler_first", [False, True])
def test_the_applications_handler_works_beside_a_gateway(is_handler_first):
    with store_cluster() as cluster:
        leader, other, received = cluster.leader(), follower(cluster), []

        def set_handler():
            leader.raft.answer_with(lambda request: received.append(request) or b"pong")

        if is_handler_first:
            set_handler()
        with gateways([leader, other]) as (_, gateway):
            if not is_handler_first:
                set_handler()
            assert gateway.apply(commands.add("a")).result() == 1
            assert gateway.who(leader.id).result()["role"] == "leader"
            # Even a request that looks like pyraft's is the application's.
            assert other.raft.ask(leader.id, describe_request()).result() == b"pong"
        assert other.raft.ask(leader.id, b"ping").result() == b"pong"
        assert received == [describe_request(), b"ping"]


class Hiding(FSM):
    """An application's wrapper that does not show its ``Sessions`` to the Raft server."""

    def __init__(self):
        self.hidden = Sessions(Store())

    def apply(self, log):
        return self.hidden.apply(log)

    def snapshot(self):
        return self.hidden.snapshot()

    def restore(self, source):
        self.hidden.restore(source)


@pytest.mark.parametrize("is_shut_down", [False, True])
def test_a_gateway_runs_the_duties_of_hidden_sessions_while_the_server_runs(is_shut_down):
    with SimCluster(1, 1, fsm=Hiding) as cluster:
        raft, sessions = cluster.leader().raft, cluster.leader().fsm.hidden
        assert RaftInternals(raft).duties is None
        if is_shut_down:
            raft.shutdown().result()

        Gateway(raft, sessions, runtime=raft._runtime).close()

        if not is_shut_down:
            cluster.run_until(lambda: sessions.cluster_version == MAX_VERSION)
            raft.shutdown().result()
        assert RaftInternals(raft).duties._stopping.wait(0)


def test_a_member_without_a_gateway_says_that_it_is_running():
    with store_cluster() as cluster, gateways([cluster.leader()]) as (gateway,):
        assert isinstance(gateway.who(follower(cluster).id).exception(), NoListenerError)
