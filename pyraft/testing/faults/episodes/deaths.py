"""Stories in which a server dies between two writes, and is back at once."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from ....errors import CantBootstrapError
from .deeds import add_voter, draw_deed, empty_server
from .stage import Stage

if TYPE_CHECKING:
    from ....raft import Raft
    from ...cluster import SimServer


def interruption(stage: Stage, leader: SimServer, rng: Random) -> None:
    """A server dies in the middle of its part in what a leader was asked for, and is back at once."""
    stage.cluster.clients_wait = True
    subject = draw_deed(rng)(stage, leader, rng)
    stage.interrupt_again_and_again(rng.choice([leader, subject, subject, subject]), rng)


def newcomer(stage: Stage, leader: SimServer, rng: Random) -> None:
    """A server with an empty disk dies again and again while it is added."""
    stage.cluster.clients_wait = True
    server = empty_server(stage)
    if server is not None:
        add_voter(stage, leader, server)
        stage.interrupt_again_and_again(server, rng)


def bootstrap(stage: Stage, rng: Random) -> None:
    """All disks are empty; a server that runs is given the list of members, and dies of it."""
    cluster = stage.cluster
    for server in cluster.servers.values():
        cluster.renew(server)
    server = rng.choice(stage.voters())

    def ask(raft: Raft) -> None:
        with suppress(CantBootstrapError):  # it got far enough the first time
            raft.bootstrap_cluster(cluster.configuration).result()

    cluster.scheduler.spawn(f"user-{server.id}-bootstrap", partial(ask, server.raft), server.group)
    stage.interrupt(server, rng.randint(0, 1))
    cluster.scheduler.spawn(f"user-{server.id}-bootstrap", partial(ask, server.raft), server.group).join()


def arrival(stage: Stage, rng: Random) -> None:
    """All disks are empty, and all servers are started with the list of members; each dies as it begins."""
    cluster = stage.cluster
    for server in cluster.servers.values():
        cluster.renew(server)
        cluster.wipe(server)
    step = rng.randint(0, 1)
    deaths = [
        cluster.scheduler.spawn("fault-arrival", partial(_arrive, stage, one, step)) for one in stage.voters()
    ]
    for death in deaths:
        death.join()


def _arrive(stage: Stage, server: SimServer, step: int) -> None:
    stage.cluster.revive(server)
    stage.interrupt(server, step)
