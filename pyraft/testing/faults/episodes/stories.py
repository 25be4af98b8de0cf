"""Which story an episode tells.  Each leaves its trouble for the fault to end."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from . import deaths, loads, losses
from .stage import SOON, Stage

if TYPE_CHECKING:
    from ...cluster import SimServer

Story = Callable[[Stage, "SimServer", Random], None]
"""Is given the leader."""

STORIES: dict[Story, int] = {
    losses.cut_short: 15,
    losses.absence: 3,
    deaths.interruption: 3,
    deaths.newcomer: 2,
    losses.grown_apart: 1,
    loads.crowd: 3,
    loads.flood: 1,
    loads.backlog: 2,
    loads.slow_followers: 1,
    loads.stalled_disk: 1,
    loads.restoration: 2,
}
"""How often each is drawn, beside the others."""

BEGINNINGS = [deaths.bootstrap, deaths.arrival]
"""For a cluster in which nothing has happened yet."""


def tell_one(stage: Stage, rng: Random) -> None:
    """A beginning while there may still be one, or any story once there is a leader."""
    cluster = stage.cluster
    is_new = all(cluster.judge.seen(id).ballot.term <= 1 for id in cluster.servers)
    if is_new and len(cluster.strikes) <= 1 and rng.random() < 0.5:
        beginning = rng.choice(BEGINNINGS)
        cluster.scheduler.note("episode", beginning.__name__)
        beginning(stage, rng)
        return
    story = rng.choices(list(STORIES), list(STORIES.values()))[0]
    leader = stage.aftermath.check_leader(stage.well)
    if leader is not None:
        cluster.scheduler.note("episode", story.__name__.replace("_", " "), leader.id)
        stage.pause(rng.random() * SOON)  # clients go on
        if leader.is_serving:
            story(stage, leader, rng)
