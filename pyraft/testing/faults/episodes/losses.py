"""Stories in which servers are lost for a while, and the others go on without them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from ...judges.electable import can_elect
from .deeds import (
    ask_for_no_change,
    ask_for_present,
    ask_for_snapshot,
    change_members,
    draw_deed,
    hand_over,
    submit,
)
from .stage import SOON, Loss, Stage

if TYPE_CHECKING:
    from ...cluster import SimServer

_ELECTIONS = 6  # election timeouts that a story waits for a leader; whether one has to come, the judge says
_LOSSES = (*Loss, Loss.WITHOUT_POWER, Loss.DEAF)
_SILENT = (Loss.KILLED, Loss.WITHOUT_POWER, Loss.FROZEN, Loss.CUT_OFF)


def cut_short(stage: Stage, leader: SimServer, rng: Random) -> None:
    """What a leader was asked for gets to some of the others, and then servers are lost."""
    deed, raft = draw_deed(rng), leader.raft
    members = raft._state.configurations.latest_index
    if rng.random() < 0.2:
        stage.stumble(leader, ["main", "fsm", "notify"], rng)
    subject = deed(stage, leader, rng)
    if deed is change_members and rng.random() < 0.8:  # else a new voter is still catching up
        stage.wait(lambda: raft._state.configurations.latest_index != members, 4 * SOON)
    if deed is hand_over and rng.random() < 0.7:
        watched = rng.choice([leader, subject])
        seen = stage.cluster.judge.seen(watched.id)
        stage.wait(partial(lambda role: seen.role is not role, seen.role), SOON)
    elif rng.random() < 0.8:
        unreached = [one for one in stage.cluster.servers.values() if rng.random() < 0.5]
        if rng.random() < 0.35:
            unreached = [one for one in stage.cluster.servers.values() if one is not subject]
        stage.keep_from(leader, unreached, is_answered=rng.random() < 0.5)
    if rng.random() < 0.3:
        stage.command(leader, 3)
    stage.pause(rng.choice([0.0, 0.002, 0.008, 0.008]))
    stage.lose(rng.choice([leader, leader, leader, subject]), rng.choice(_LOSSES))
    if rng.random() < 0.4:
        _lose_all_that_may_go(stage, rng)
    stage.release()
    if rng.random() < 0.25:
        _lose_next_leader(stage, rng)
    _go_on_without(stage, leader, rng)


def _lose_all_that_may_go(stage: Stage, rng: Random) -> None:
    """Those who are left can just elect a leader, so that none of them may refuse."""
    well, judge = stage.well(), stage.cluster.judge
    for server in rng.sample(well, len(well)):
        if can_elect({one.id: judge.seen(one.id) for one in stage.well() if one is not server}):
            stage.lose(server, rng.choice(_SILENT))


def _lose_next_leader(stage: Stage, rng: Random) -> None:
    """As soon as it is elected, or a moment later."""
    cluster, term = stage.cluster, stage.cluster.judge.last_term
    if stage.wait(lambda: cluster.judge.last_term > term, _ELECTIONS * cluster.config.election_timeout):
        stage.pause(rng.choice([0.0, 0.002, 0.008]))
        stage.lose(cluster.servers[cluster.judge.known.leaders[cluster.judge.last_term]], rng.choice(_LOSSES))


def _go_on_without(stage: Stage, former: SimServer, rng: Random) -> None:
    """Judge those that are left; then ask ``former``, which may believe that it still leads."""
    stage.cluster.clients_wait = True
    if former not in stage.well() and rng.random() < 0.25:  # its own program goes on
        stage.command(former, 30, apart=stage.cluster.config.leader_lease_timeout / 3)
    leader = stage.aftermath.check_leader(stage.well)
    stage.aftermath.check_answers()
    then = rng.random()
    if then < 0.25:
        stage.aftermath.check_office(stage.well, partial(stage.echo, rng))
    elif then < 0.4:
        stage.aftermath.check_rest(stage.well)
    elif then < 0.55 and leader is not None:
        change_members(stage, leader, rng)
        stage.pause(SOON)
    if former.is_frozen:
        ask_for_no_change(stage, former, rng)
    ask_for_present(stage, former)


def grown_apart(stage: Stage, leader: SimServer, rng: Random) -> None:
    """One follower has the latest entries, the others the latest term; it is back when as many go as may."""
    cluster, others = stage.cluster, [one for one in stage.voters() if one is not leader]
    if len(others) < 2:
        return
    away = rng.choice(others)
    stage.hold_entries(but_for=away)
    stage.keep_from(leader, [one for one in others if one is not away], is_answered=True)
    stage.command(leader, 3)
    stage.pause(0.01)
    stage.lose(away, rng.choice(_SILENT))
    stage.release()
    stage.hold_entries()
    for _ in range(rng.randint(1, 3)):
        term = cluster.judge.last_term
        cluster.crash(leader)
        cluster.revive(leader)
        stage.wait(lambda: cluster.judge.last_term > term, _ELECTIONS * cluster.config.election_timeout)  # noqa: B023
    others.remove(away)
    for server in [leader, *rng.sample(others, len(others) // 2 - 1 if len(others) > 2 else 0)]:
        stage.lose(server, rng.choice(_LOSSES))
    stage.release()
    stage.bring_back(away)
    _go_on_without(stage, leader, rng)


def absence(stage: Stage, leader: SimServer, rng: Random) -> None:
    """A follower misses something, which the log may not hold any more when it is back."""
    away = rng.choice(stage.followers(leader) or [leader])
    if rng.random() < 0.3:
        stage.command(leader, 3)
        stage.pause(0.001)
    away.fsm_delay = rng.choice([0.0, 0.01])
    stage.lose(away, rng.choice(_LOSSES))
    rng.choice([submit, submit, hand_over])(stage, leader, rng)
    stage.pause(SOON)
    _go_on_without(stage, away, rng)
    if rng.random() < 0.6:
        for server in stage.well():
            ask_for_snapshot(stage, server)
        stage.pause(2 * SOON)
    then = rng.random()
    if then < 0.25:
        _return_to_unreadable_snapshots(stage, away)
    elif then < 0.65:
        stage.bring_back(away)
        stage.interrupt_again_and_again(away, rng)


def _return_to_unreadable_snapshots(stage: Stage, away: SimServer) -> None:
    """Whoever is to send one has to take another.  They can be read again before anybody starts from them."""
    stage.aftermath.check_answers()
    disks = [server.disk for server in stage.well()]
    stage.bring_back(away)
    for disk in disks:
        disk.snapshots = [replace(stored, is_damaged=True) for stored in disk.snapshots]
    stage.aftermath.check_rest(stage.well)
    for disk in disks:
        disk.snapshots = [replace(stored, is_damaged=False) for stored in disk.snapshots]
