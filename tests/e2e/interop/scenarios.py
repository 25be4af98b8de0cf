"""Scenario steps for mixed clusters. Most steps end by waiting for the running servers to converge."""

import base64
import functools
import time
from collections.abc import Callable
from typing import ParamSpec

from tests.e2e.interop.clients import Writers
from tests.e2e.interop.clusters import TIMEOUT, Cluster, Member, done, eventually
from tests.support.process_driver import OperationError

MIB = 1024 * 1024
P = ParamSpec("P")


def step[**P](function: Callable[P, None]) -> Callable[P, None]:
    """Decorate a step to print its duration, which pytest shows when a test fails."""

    @functools.wraps(function)
    def timed(*args: P.args, **kwargs: P.kwargs) -> None:
        started = time.monotonic()
        try:
            function(*args, **kwargs)
        finally:
            what = [value for value in (*args[1:], *kwargs.values()) if isinstance(value, str | int)]
            print(f"{time.monotonic() - started:6.2f} s {function.__name__} {what}", flush=True)

    return timed


@step
def both_lead(cluster: Cluster, small: int = 200) -> None:
    """Let a server of each language lead, verify its leadership and apply commands of several sizes."""
    for language in ("go", "py", "go"):
        leader = cluster.lead(cluster.of(language))
        cluster.verify(leader)
        for size in (0, 1, MIB):
            cluster.apply(size)
        for size in (0, 1):
            cluster.apply(size, extensions="as go-raftchunking has them")
        cluster.write(small)
        cluster.converge()


@step
def read_index_needs_a_python_leader(cluster: Cluster) -> None:
    """Check that a read index request fails with a hint under a Go leader and succeeds on a Python leader."""
    python = cluster.of("py")

    def is_rejected() -> bool:
        cluster.lead(cluster.of("go"))
        try:
            python.request("read_index")
        except OperationError as error:
            return "it may be a hashicorp/raft server" in str(error)
        return False

    eventually(is_rejected, "the read index request fails under a Go leader")
    error = python.request("forward")
    assert error.startswith("NotAppliedError") and "raft does not support forwarding" in error, error
    cluster.lead(python)
    cluster.write(1)
    eventually(lambda: done(python, "read_index"), "the Python leader returns a read index")


@step
def leaders_die_under_load(cluster: Cluster) -> None:
    """Kill a leader of each language while clients write, and restart it after the failover."""
    with Writers(cluster) as writers:
        for language in ("go", "py"):
            leader = cluster.lead(cluster.of(language))
            writers.wait_for_more()
            cluster.kill(leader.id)
            writers.wait_for_more()
            cluster.start(leader.id)
            writers.wait_for_more()
    cluster.converge()


@step
def old_leader_returns(cluster: Cluster, language: str) -> None:
    """Check that the entries of a partitioned leader are overwritten when it rejoins."""
    old = cluster.of(language)
    others = [member for member in cluster.running() if member is not old]
    append_while_partitioned(cluster, old, 30)
    cluster.leader(others)
    cluster.write(10, among=others)
    cluster.links.heal()
    cluster.write(10)
    cluster.converge()
    assert all(member.request("commands", prefix="x-") == [] for member in cluster.running())


def append_while_partitioned(cluster: Cluster, old: Member, count: int) -> None:
    """Partition ``old`` while it is the leader, and have it append commands that are never replicated."""

    def appended() -> bool:
        cluster.links.heal()
        cluster.lead(old)
        agreed = cluster.converge()["last_index"]
        # Without commands, an empty member converges too, but it could not elect a successor.
        eventually(
            lambda: all(member.status()["last_index"] >= agreed for member in cluster.running()),
            "all members have the leader's entries",
        )
        cluster.links.partition(old.id)
        error = old.send("write", count=count, prefix="x-").exception(TIMEOUT)
        assert isinstance(error, OperationError)
        # Under load, it may have lost leadership just before the write.
        return error.outcome == "unknown" and old.status()["last_index"] >= agreed + count

    eventually(appended, f"{old.id} appends entries while partitioned")


@step
def partitioned_follower_does_not_disrupt(cluster: Cluster, follower: Member, leader: Member) -> None:
    """Check that pre-vote keeps a partitioned follower from raising its term and disrupting the leader."""

    def undisturbed() -> bool:
        cluster.lead(leader)
        term = cluster.converge()["term"]
        cluster.links.partition(follower.id)
        eventually(lambda: follower.status()["state"] == "Candidate", f"{follower.id} campaigns")
        assert follower.status()["term"] == term
        cluster.links.heal()
        cluster.write(5)
        now = cluster.converge()
        return (now["term"], now["leader"]) == (term, leader.id)

    # Machine load can also cause an election, but not on every attempt.
    assert any(undisturbed() for _ in range(5))


@step
def snapshot_is_sent(cluster: Cluster, leader: Member, follower: Member) -> None:
    """Check that a lagging follower receives a snapshot that is larger than the maximum message size."""
    cluster.lead(leader)
    cluster.converge()
    cluster.stop(follower.id)
    for _ in range(4):  # More data than a Python leader caches in memory.
        cluster.apply(3 * MIB - 1024)
    cluster.write(20)
    covered = compact_logs(leader, cluster.running())
    cluster.start(follower.id)
    cluster.write(5)
    cluster.converge()
    assert follower.status()["snapshot_index"] >= covered


@step
def user_restore(cluster: Cluster, leader: Member, commands: list[bytes]) -> None:
    """Run a user restore on ``leader``, which replaces the state and all earlier acknowledged commands."""
    state = b"".join(len(each).to_bytes(4, "big") + each for each in commands)

    def restored() -> bool:
        cluster.lead(leader)
        cluster.write(1)  # A new leader must commit an entry before it can restore.
        return done(leader, "restore", state=base64.b64encode(state).decode())

    eventually(restored, f"{leader.id} restores")
    cluster.acknowledged = [each.decode() for each in commands]
    cluster.write(5)
    cluster.converge()
    for member in cluster.running():
        assert (
            member.request("commands", prefix="w")[: len(commands)] == cluster.acknowledged[: len(commands)]
        )


@step
def followers_restart_while_idle(cluster: Cluster, leader: Member) -> None:
    """Check that restarted followers learn the commit index without any new entries."""
    cluster.lead(leader)
    goal = cluster.converge()["digest"]
    for follower in cluster.running():
        if follower is not leader:
            cluster.restart(follower.id)
            eventually(lambda one=follower: one.status()["digest"] == goal, f"{follower.id} has caught up")


def compact_logs(leader: Member, members: list[Member]) -> int:
    """Have ``members`` take snapshots, and return an index that all the snapshots cover."""
    status = leader.status()
    goal = int(status["commit_index"])
    for member in members:
        eventually(
            lambda member=member: member.status()["commit_index"] >= goal, "the member has the commit index"
        )
        eventually(lambda member=member: member.status()["count"] >= status["count"], "it has applied all")
        member.request("snapshot")
    return goal


@step
def follower_is_far_behind(cluster: Cluster, leader: Member, follower: Member, entries: int) -> None:
    """Check that a follower catches up on many entries without a snapshot."""
    cluster.lead(leader)
    cluster.kill(follower.id)
    cluster.write(entries)
    cluster.start(follower.id)
    cluster.write(5)
    cluster.converge()


@step
def paused_leader_resumes(cluster: Cluster, language: str) -> None:
    """Pause the leader until the others have elected a new one, and then resume it."""
    old = cluster.lead(cluster.of(language))
    cluster.pause(old.id)
    others = [member for member in cluster.running() if member is not old]
    cluster.write(10, among=others)
    cluster.resume(old.id)
    cluster.write(10)
    cluster.converge()


@step
def snapshot_contradicts_the_log(cluster: Cluster, old: Member, new: Member) -> None:
    """Give ``old`` a long diverged log, and make it need a snapshot from ``new`` that ends within that log.

    The servers must be configured with ``trailing_logs=0``.
    """
    others = [member for member in cluster.running() if member is not old]
    append_while_partitioned(cluster, old, 100)
    cluster.lead(new, among=others)
    cluster.write(30, among=others)
    goal = compact_logs(new, others)
    for member in others:
        if member.language == "py":  # Restart to drop its in-memory cache of recent entries.
            cluster.kill(member.id)
            cluster.start(member.id)
    cluster.lead(new, among=others)
    assert old.status()["last_index"] > goal
    cluster.links.heal()
    cluster.write(5, among=others)


@step
def members_change(cluster: Cluster, leader: Member, language: str) -> None:
    """Add a new server as a non-voter, and then promote, demote and remove it."""
    cluster.lead(leader)
    new = cluster.create_member(language)
    cluster.start(new.id)
    cluster.change("add_nonvoter", new, by=leader)
    cluster.write(5)
    cluster.converge()
    cluster.change("add_voter", new, by=leader)
    cluster.write(5)
    cluster.converge()
    assert cluster.entry(new) in new.status()["members"]
    cluster.change("demote", new, by=leader)
    cluster.write(5)
    cluster.converge()
    assert cluster.entry(new, "Nonvoter") in new.status()["members"]
    cluster.change("remove", new, by=leader)
    cluster.kill(new.id)
    cluster.write(5)
    cluster.converge()
    assert cluster.entry(new, "Nonvoter") not in leader.status()["members"]
