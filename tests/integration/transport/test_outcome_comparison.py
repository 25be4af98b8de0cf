"""Tests that every transport carries the comparison of command outcomes."""

import pytest

from tests.support.clusters import Cluster, Recorder, config, eventually


class Flaky(Recorder):
    is_locked = False

    def apply(self, log):
        if self.is_locked:
            raise TimeoutError("database is locked")
        return super().apply(log)


@pytest.mark.parametrize("transport", ["inmem", "grpc", "tcp"])
def test_exception_on_one_follower_is_reported_by_every_member(transport):
    options = {"over_grpc": transport == "grpc", "over_tcp": transport == "tcp"}
    with Cluster(settings=config(0.5), fsm=Flaky, **options) as cluster:
        odd = cluster.followers(cluster.start().leader())[0]
        odd.fsm.is_locked = True
        cluster.write()

        def verdicts():
            statuses = [member.raft.status() for member in cluster.members.values()]
            return [(d.members, d.has_majority) for status in statuses for d in status.divergences]

        eventually(lambda: verdicts() == [((odd.id,), True)] * 3, "every member names the follower")
