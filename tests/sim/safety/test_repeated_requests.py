"""A proxy between members loses a response, and delivers the request again."""

from contextlib import contextmanager

import pytest

from pyraft.messages import AskRequest
from pyraft.store import commands
from tests.support.gateways import followers, scenario
from tests.support.write_scripts import WriteScript, forwards

ADD = commands.add("visits")


def adds(request):
    return isinstance(request, AskRequest) and ADD in request.data


@contextmanager
def between_copies(cluster, kind):
    """Repeat the next matching request after the block. Yield a function that waits for its first copy."""
    lost, is_over = [], False

    def proxy(request, send):
        if kind(request):
            cluster.network.call_filter = None
            lost.append(send())
            cluster.scheduler.wait_until(lambda: is_over, cluster.now + 60)
        return send()

    cluster.network.call_filter = proxy
    yield lambda: cluster.run_until(lambda: lost)
    is_over = True


@pytest.mark.parametrize("is_deposed", [False, True])
def test_a_gateway_write_is_applied_once_and_gets_its_result(is_deposed):
    with scenario() as sim:
        sender, other = followers(sim)
        gateway = sim.gateway(sender)
        with between_copies(sim.cluster, adds) as wait_for_first_copy:
            repeated = gateway.apply(ADD)
            wait_for_first_copy()
            assert [sim.wait(gateway.apply(ADD)) for _ in range(5)] == [2, 3, 4, 5, 6]
            if is_deposed:
                sim.wait(sim.cluster.leader().raft.leadership_transfer(other.id))
        assert sim.wait(repeated) == 1
        assert sim.wait(gateway.apply(ADD)) == 7


def test_a_deposed_leader_does_not_deny_the_command_that_it_appended():
    with WriteScript() as (script, _, n2, n3):
        with between_copies(script, forwards) as wait_for_first_copy:
            future = script.write(n2, b"a", forward=True)
            wait_for_first_copy()
            script.leader().raft.leadership_transfer(n3.id).result(10)
        assert script.finish() == [b"a"]
        assert future.result(0) == 1


def test_the_requests_of_a_restarted_member_are_new():
    with scenario() as sim:
        sender, _ = followers(sim)
        assert sim.wait(sim.gateway(sender).apply(ADD)) == 1
        sim.cluster.restart(sender)
        sim.cluster.run_until(lambda: sender.is_serving)
        assert sim.wait(sim.gateway(sender).apply(ADD)) == 2


def test_a_late_request_is_rejected_if_only_queries_have_overtaken_it():
    """The filter for duplicates sees no queries, so only the leader's queue knows that the request is old."""
    with WriteScript() as (script, n1, n2, _):
        sent = []

        def has_command(request):
            if forwards(request) and request.data.endswith(b"late"):
                sent.append(request)
            return request in sent

        script.intercept("lose request", has_command)
        script.write(n2, b"late", forward=True)
        script.until(lambda: len(sent) >= 3)
        script.repeat(lambda request: request is sent[0], n1)
        assert script.finish() == [b"late"]
