"""Members change or lose their disks while other servers miss the change or its commit."""

import pytest

from pyraft import NotAppliedError
from pyraft.messages import TimeoutNowRequest
from pyraft.store._duties.enabling import Features
from pyraft.store.versions import MAX_VERSION
from tests.support.gateways import followers, report_old_version, scenario
from tests.support.write_scripts import WriteScript, appends, entries_from, is_leading, votes


@pytest.mark.parametrize("id", ["n2", "n4"], ids=["old voter", "new voter"])
def test_quorum_of_a_new_voter_and_one_that_missed_its_promotion_elects_a_leader(id):
    with WriteScript(4) as (script, n1, n2, n3, n4):
        n1.raft.demote_voter(n4.id).result(1)
        script.write(n1, b"a")
        promotion = n1.raft.last_index + 1
        script.intercept("lose request", entries_from(promotion), n1, n3)
        script.intercept("lose response", entries_from(promotion), n1, n2)
        n1.raft.add_voter(n4.id, n4.address)
        script.until(lambda: n2.raft.last_index == n4.raft.last_index == promotion)
        script.crash(n1, power_loss=True)
        assert n2.raft.commit_index == n3.raft.last_index == promotion - 1

        script.campaign(script.servers[id])

        assert is_leading(script.servers[id])


def test_election_needs_no_quorum_of_the_previous_voters():
    with WriteScript(4) as (script, n1, n2, n3, n4):
        script.intercept("lose response", entries_from(3), n1)
        n1.raft.demote_voter(n4.id)
        script.until(lambda: n2.raft.last_index == n3.raft.last_index == 3)
        for lost in n1, n4:
            script.crash(lost, power_loss=True)
        assert n2.raft.commit_index == 2

        script.campaign(n2)

        assert is_leading(n2)


@pytest.mark.parametrize("change", ["demote_voter", "remove_server"])
def test_leader_that_is_leaving_steps_down_without_a_quorum(change):
    with WriteScript(timeout=1.0) as (script, n1, *_):
        script.intercept("lose request", entries_from(3), n1)
        getattr(n1.raft, change)(n1.id)
        script.run(0.1)
        assert is_leading(n1) and not n1.raft._state.is_voter

        script.intercept("lose response", appends, n1)

        script.until(lambda: not is_leading(n1), 3)


def test_higher_term_of_a_removed_server_does_not_depose_the_leader():
    with WriteScript() as (script, n1, _, n3):
        late = script.intercept("hold request", appends, dst=n3)
        script.intercept("lose request", votes)
        script.campaign(n3)
        n1.raft.remove_server(n3.id).result(1)
        script.run(0.1)

        script.release(late)

        assert late.held and n3.raft.term == 3
        assert is_leading(n1) and n1.raft.term == 2


def test_deposed_leader_confirms_no_change_that_its_own_configuration_already_has():
    with WriteScript(5) as (script, n1, n2, *_, n5):
        script.isolate(n1)
        script.elect(n2)
        n2.raft.demote_voter(n5.id).result(1)

        promotion = n1.raft.add_voter(n5.id, n5.address)

        assert promotion.exception(60) is not None


@pytest.mark.parametrize("start", ["with a list", "joining", "partly caught up"])
def test_wiped_voter_does_not_elect_the_target_of_a_late_transfer(start, without_admissions):
    with WriteScript(timeout=1.0, max_append_entries=1) as (script, n1, n2, n3):
        order = script.intercept("hold request", lambda request: isinstance(request, TimeoutNowRequest))
        assert n1.raft.leadership_transfer(n3.id).exception(10)
        script.intercept("lose request", entries_from(3), dst=n3)
        script.write(n1, b"a").result(0)
        if start != "partly caught up":
            script.crash(n1, power_loss=True)
        script.intercept("lose request", entries_from(3), dst=n2)
        script.wipe(n2, joining=start != "with a list")
        script.restart(n2)
        script.run(0.5)
        if n1.is_up:
            script.until(lambda: n2.raft.last_index == 2)
            script.crash(n1, power_loss=True)

        script.release(order)

        assert n3.raft.term == 3
        script.run(5)
        assert not is_leading(n3)


def test_cluster_version_does_not_rise_if_a_member_is_added_after_the_survey(oldest_rules, monkeypatch):
    with scenario() as sim:
        leader, versions, added = sim.cluster.leader(), sim.gateway().versions, followers(sim)[0]
        report_old_version(sim.gateway(added))
        leader.raft.remove_server(added.id).result(5)
        survey = versions.surveyor.survey()
        sim.wait(survey)
        monkeypatch.setattr(versions.surveyor, "survey", lambda: survey)
        leader.raft.add_nonvoter(added.id, added.address).result(5)

        with pytest.raises(NotAppliedError, match="the membership changed"):
            sim.wait(versions.require(Features(MAX_VERSION)))
