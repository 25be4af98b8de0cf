"""Tests for the comparison of command outcomes on real threads and transports."""

import pytest

from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, eventually


class Flaky(Recorder):
    is_locked = False

    def apply(self, log):
        if self.is_locked:
            raise TimeoutError("database is locked")
        return super().apply(log)


@pytest.mark.parametrize("transport", ["inmem", "grpc", "tcp"])
def test_exception_on_one_follower_is_reported_by_every_member(transport):
    options = {"over_grpc": transport == "grpc", "over_tcp": transport == "tcp"}
    with Cluster(fsm=Flaky, **options) as cluster:
        odd = cluster.followers(cluster.start().leader())[0]
        odd.fsm.is_locked = True
        cluster.write()

        def verdicts():
            statuses = [member.raft.status() for member in cluster.members.values()]
            return [(d.members, d.has_majority) for status in statuses for d in status.divergences]

        eventually(lambda: verdicts() == [((odd.id,), True)] * 3, "every member names the follower")


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_diverged_member_is_reported_until_it_returns_with_an_empty_disk(tmp_path, role):
    with Cluster(root=tmp_path, fsm=Flaky) as cluster:
        leader = cluster.start().leader()
        odd = leader if role == "leader" else cluster.followers(leader)[0]
        others = cluster.followers(odd)
        odd.fsm.is_locked = True
        leader.raft.apply(b"+1").exception(WAIT_TIMEOUT)

        eventually(lambda: odd.raft.status().divergences, "the member is reported")
        cluster.stop(odd.id)
        cluster.write(among=[member.id for member in others])
        eventually(lambda: all(m.raft.status().divergences for m in others), "a heartbeat has informed each")
        assert [d.members for member in others for d in member.raft.status().divergences] == [(odd.id,)] * 2

        cluster.wipe(odd.id)
        cluster.start(odd.id)
        eventually(lambda: odd.fsm.applied == others[0].fsm.applied, "the member has caught up")
        eventually(lambda: not any(m.raft.status().divergences for m in (odd, *others)), "the report ends")
        assert odd.raft.failure is None
