"""Tests that a server explains why it has no leader, in timeout errors, in its status and in its log."""

import re
import subprocess
import sys
import textwrap
from functools import partial

import pytest

from pyraft import Raft, Replicated, Store, command, query
from pyraft.store import encode_call
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Member, config, eventually, shorten_timers
from tests.support.http_clusters import agreed_leader, any_follower, running
from tests.support.ports import free_addresses
from tests.support.project import without_pauses


def diagnosis(member):
    """Return the timeout message of ``wait_for_leader``, or an empty string if a leader is known."""
    try:
        member.raft.wait_for_leader(timeout=0.01)
    except TimeoutError as error:
        return str(error)
    return ""


def eventually_reports(member, *words):
    eventually(lambda: all(word in diagnosis(member) for word in words), f"{member.id} reports {words}")
    eventually(
        lambda: any(words[0] in text for text in member.raft.status().problems), "status() reports it too"
    )


def test_two_of_three_new_servers_report_third_as_unreachable(tmp_path):
    with Cluster(root=tmp_path, over_tcp=True) as cluster:
        missing = cluster.members["n3"]
        cluster.start("n1", "n2")
        for id in ("n1", "n2"):
            eventually_reports(
                cluster.members[id],
                f"n3 ({missing.address}) has been unreachable",
                "started with an empty disk",
            )

        cluster.start().leader()
        cluster.members["n1"].raft.wait_for_leader(WAIT_TIMEOUT)
        eventually(lambda: cluster.leader().raft.status().problems == (), "the problem is cleared")


def test_diagnosis_includes_mistyped_address(tmp_path):
    with Cluster(["n1"], root=tmp_path, over_tcp=True) as cluster:
        cluster.members["n2"] = Member("n2", "no-such-host.invalid:7000")
        cluster.start("n1")
        eventually_reports(cluster.members["n1"], "n2 (no-such-host.invalid:7000)")


def test_server_unknown_to_cluster_suggests_add_voter(tmp_path):
    with Cluster(root=tmp_path) as cluster:
        cluster.start().write(2)
        fourth = cluster._add_member("n4")  # n4 appears only in its own initial configuration

        cluster.start("n4")

        eventually_reports(
            fourth,
            f"call add_voter('n4', '{fourth.address}')",
            "a cluster (n1, n2, n3)",
            "does not include n4",
        )
        cluster.change(lambda raft: raft.add_voter("n4", fourth.address, timeout=WAIT_TIMEOUT))
        fourth.raft.wait_for_leader(WAIT_TIMEOUT)
        assert fourth.raft.status().problems == ()


def test_server_removed_while_down_reports_that_it_is_not_a_member():
    with Cluster(["n1", "n2", "n3", "n4"]) as cluster:
        leader = cluster.start().leader()
        gone = cluster.followers(of=leader)[0]
        cluster.write(1)
        cluster.stop(gone.id)
        cluster.change(lambda raft: raft.remove_server(gone.id))

        cluster.start(gone.id)
        shorten_timers(gone.raft)

        eventually_reports(gone, f"call add_voter({gone.id!r}", f"does not include {gone.id}")


class Till(Replicated):
    def __init__(self):
        super().__init__()
        self.total = 0

    @command
    def add(self, amount: int) -> int:
        self.total += amount
        return self.total

    @query
    def current(self) -> int:
        return self.total


def test_removed_server_tells_the_callers_of_a_class_and_its_clients(tmp_path):
    with running(tmp_path, 3, lambda id: {"fsm": Till()}) as servers:
        leader, gone = agreed_leader(servers), any_follower(servers)
        leader.raft.remove_server(gone.raft.config.local_id).result(WAIT_TIMEOUT)
        shorten_timers(gone.raft)
        eventually(lambda: gone.raft.leader_id is None, "the leader has left the server alone")
        call = gone.raft.apply(encode_call(Till.add, 1), 3600, forward=True)
        assert "was removed" in str(call.exception(WAIT_TIMEOUT))
        with gone.client(timeout=1) as client:
            eventually(
                lambda: "was removed" in str(client.call(Till.current).exception()), "a client is told"
            )


@pytest.mark.parametrize("is_reached", [False, True])
def test_leader_reports_a_stored_address_only_if_it_does_not_reach_it(tmp_path, is_reached):
    stored, moved, other = free_addresses(3)
    open_member = partial(Raft.open, config=config())
    with open_member(tmp_path / "n1", id="n1", fsm=Store(), address=stored, bootstrap={"n1": stored}) as raft:
        raft.read_index(WAIT_TIMEOUT).result()
    address = stored.replace("127.0.0.1", "localhost") if is_reached else moved
    with (
        open_member(tmp_path / "n1", id="n1", fsm=Store(), address=address) as raft,
        open_member(tmp_path / "n2", id="n2", fsm=Store(), address=other),
    ):
        raft.read_index(WAIT_TIMEOUT).result()
        assert not raft.status().problems
        raft.add_voter("n2", other).result(WAIT_TIMEOUT)
        if not is_reached:
            assert f"call add_voter('n1', {moved!r})" in "".join(raft.status().problems)
            raft.add_voter("n1", moved).result(WAIT_TIMEOUT)
        eventually(lambda: not raft.status().problems, "the stored address reaches the leader")


@pytest.mark.parametrize("role", ["voter", "non-voter"])
def test_survivor_of_quorum_loss_names_unreachable_members(role):
    with Cluster() as cluster:
        leader = cluster.start().leader()
        left = cluster.followers(of=leader)[0]
        others = [member for member in cluster.members.values() if member is not left]
        if role == "non-voter":
            cluster.change(lambda raft: raft.demote_voter(left.id))
            eventually(
                lambda: not left.raft.get_configuration().configuration.is_voter(left.id), "it is demoted"
            )
        cluster.stop(*(member.id for member in others))
        shorten_timers(left.raft)

        for other in others:
            eventually_reports(left, f"{other.id} ({other.address}) has been unreachable")


def test_leader_reports_unreachable_follower_until_it_returns():
    with Cluster() as cluster:
        leader = cluster.start().leader()
        gone = cluster.followers(of=leader)[0]
        cluster.stop(gone.id)
        eventually(
            lambda: any(gone.address in text for text in leader.raft.status().problems),
            "the follower is reported",
        )

        cluster.start(gone.id)
        eventually(lambda: cluster.leader().raft.status().problems == (), "the problem is cleared")


PROGRAM = """
import sys
from pyraft import FSM, Raft

class Counter(FSM):
    def __init__(self): self.value = 0
    def apply(self, log): self.value += int(log.data); return self.value
    def snapshot(self): return str(self.value).encode()
    def restore(self, source): self.value = int(source.read())

def server(me, home, members):
    return Raft.open(f"{home}/{me}", id=me, address=members[me], fsm=Counter(), bootstrap=members)

home, *addresses = sys.argv[1:]
members = dict(zip(("n1", "n2", "n3"), addresses))
"""


def run(tmp_path, program, addresses):
    return subprocess.Popen(
        [sys.executable, "-c", PROGRAM + textwrap.dedent(program), str(tmp_path), *addresses],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_unreachable_peers_are_printed_without_logging_configuration(tmp_path):
    addresses = free_addresses(3)
    with run(tmp_path, "with server('n1', home, members): sys.stdin.read()", addresses) as program:
        line = next(filter(without_pauses, program.stderr))
        program.communicate("")

    assert line.startswith("no leader for")
    assert addresses[1] in line
    assert addresses[2] in line


def test_normal_start_and_stop_prints_nothing(tmp_path):
    program = """
        servers = [server(me, home, members) for me in members]
        for raft in servers:
            raft.start()
        leader = servers[0].wait_for_leader(60).id
        servers.sort(key=lambda raft: raft.status().id == leader)  # the leader last
        servers[-1].apply(b"1").exception(60)
        for raft in servers:
            raft.shutdown().result(60)
        """
    with run(tmp_path, program, free_addresses(3)) as program:
        printed = program.communicate()[1]

    assert program.returncode == 0
    assert without_pauses(printed) == ""


def test_peer_response_cannot_inject_log_lines():
    from pyraft import Server, TransportError
    from pyraft.core.state.problems import UnreachablePeer, _one_line

    text = _one_line(str(TransportError("it answered: ok\nERROR all is lost\x1b[0m — ü")))
    assert re.fullmatch(r"[^\x00-\x1f]+", UnreachablePeer(Server("n2", "n2:1"), 0.0, text).describe(1.0))
    assert "— ü" in text
