"""A campaign leaves no caller waiting, lets no copy of a server lead, and does not disable read leases."""

import pytest

from pyraft import Observer
from pyraft.core.roles.candidate import Candidate
from pyraft.core.roles.probes import DuplicateIdCheck
from pyraft.core.rpc_handlers import handle_request
from pyraft.core.state.events import ProposalsWaiting, StopRequested
from pyraft.errors import NotLeaderError
from pyraft.futures import ApplyFuture
from pyraft.log import LogType
from pyraft.messages import RpcHeader, StandingRequest
from tests.support.nodes import append_request, server
from tests.support.write_scripts import WriteScript, pre_votes, votes


def campaign(node, events):
    node.spawn = lambda name, run: None
    node.next_event = lambda deadline: next(events, StopRequested())
    node.notifier.stop()
    node.notifier.run()  # From now on, futures resolve on this thread.
    Candidate(node).run()


@pytest.mark.parametrize("queued", ["before", "during"])
def test_candidate_rejects_a_command_that_was_queued_for_it_as_the_leader(queued):
    node = server("1", term=1)
    future = ApplyFuture(node.runtime)
    proposal = LogType.COMMAND, b"a", b"", future

    def events():
        if queued == "during":
            node.proposals.put(proposal)
            yield ProposalsWaiting()

    if queued == "before":
        node.proposals.put(proposal)
    campaign(node, events())
    assert isinstance(future.exception(0), NotLeaderError)


def test_candidate_that_loses_grants_a_lease_to_the_winner():
    node = server("1", term=1, lease_reads=True, pre_vote=False)
    campaign(node, iter([]))
    assert node.state.hard_state.voted_for == "s1"
    handle_request(node, append_request(2))
    assert node.lease_grant.grant("s2", 2, node.runtime.now(), 1.0) > 0


@pytest.mark.parametrize("sender", ["s1", "s2"])
def test_only_its_own_probe_tells_a_server_that_it_is_no_copy(sender):
    node = server("1")

    def ask_standing(member, timeout):
        handle_request(node, StandingRequest(RpcHeader(sender, sender)))
        return handle_request(server("1"), StandingRequest(node.header))

    node.ask_standing = ask_standing
    check = DuplicateIdCheck(node)
    check._query(node.state.configuration.find("s1"))
    check.on_result(node.inbox.take(0))
    assert check.may_lead == (sender == "s1")


def test_observers_see_requests_for_pre_votes_and_votes():
    with WriteScript(pre_vote=True) as (script, n1, n2, n3):
        observers = Observer(pre_votes), Observer(votes)
        for observer in observers:
            n3.raft.register_observer(observer)
        script.crash(n1, power_loss=True)
        script.elect(n2)
        assert [observer.get(0).header.id for observer in observers] == ["n2", "n2"]
