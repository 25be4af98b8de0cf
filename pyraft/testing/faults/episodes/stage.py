"""What an episode can do to a cluster, and take back."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from ....errors import RaftError
from ....messages import (
    AnyRequest,
    AnyResponse,
    AppendEntriesRequest,
    RequestPreVoteRequest,
    RequestVoteRequest,
    TimeoutNowRequest,
)
from ...checkers.futures import Kind, leads_in
from ...harness.calls import Question
from ...liveness.episode import Aftermath
from ...sim_kv import KvFsm, encode_command
from ..network import links_between

if TYPE_CHECKING:
    from ...cluster import SimCluster, SimServer
    from ...sim.tasks import SimTask

SOON = 0.05
"""Virtual seconds in which a leader that is well does what it is asked for."""

_ECHOED = AppendEntriesRequest | RequestVoteRequest | RequestPreVoteRequest | TimeoutNowRequest
_ECHOES = 12
_WRITES_WITHIN = 0.05  # virtual seconds
_DEATHS = 6
_STUMBLES = 5
_STUMBLES_FOR = 0.015  # virtual seconds, at most


class Loss(Enum):
    """How a server is lost to the others."""

    KILLED = "is killed"
    WITHOUT_POWER = "loses power"
    FROZEN = "stands still"
    CUT_OFF = "is cut off"
    DEAF = "speaks and hears nobody"
    MUTE = "hears and reaches nobody"


class Stage:
    """A cluster, and who is lost to it at the moment.  For the thread of the fault.

    Attributes:
        aftermath: judges.
    """

    def __init__(self, cluster: SimCluster) -> None:
        self.cluster = cluster
        self.aftermath = Aftermath(cluster)
        self._lost: dict[SimServer, Loss] = {}
        self._said: dict[tuple[str, str, type, bool], Any] = {}  # the latest request of each sort
        cluster.network.watchers.append(self)

    # -- looking -----------------------------------------------------------------------------------

    def well(self) -> list[SimServer]:
        """Those that run, and reach each other."""
        return [one for one in self.cluster.servers.values() if one.is_serving and one not in self._lost]

    def voters(self) -> list[SimServer]:
        """By the committed configuration."""
        return [self.cluster.servers[voter.id] for voter in self.cluster.judge.members.voters]

    def followers(self, leader: SimServer) -> list[SimServer]:
        """The other members, with or without a vote."""
        return [one for one in self.cluster.judge.roster.member_servers() if one is not leader]

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """As exactly as the scheduler can; return whether it came true in time."""
        return bool(condition()) or self.cluster.scheduler.wait_until(condition, self.cluster.now + seconds)

    def pause(self, seconds: float) -> None:
        """Let ``seconds`` pass."""
        self.cluster.scheduler.sleep(seconds)

    # -- asking, without waiting for the answer ----------------------------------------------------

    def ask(self, server: SimServer, kind: Kind, question: Question, target: str | None = None) -> None:
        """Let a thread of the server's program ask; the judge looks at the answer."""
        raft, questions = server.raft, self.cluster.judge.questions

        def ask() -> None:
            asked = questions.asking(server, kind, target)
            questions.asked(asked, question(raft))

        if server.is_serving:
            self.cluster.scheduler.spawn(f"user-{server.id}-{kind.value}", ask, server.group)

    def command(self, server: SimServer, count: int = 1, apart: float = 0.0) -> None:
        """Let a thread of the server's program submit commands that change nothing, so many seconds ``apart``."""
        if server.is_serving:
            work = partial(self._submit, server, count, apart)
            self.cluster.scheduler.spawn(f"user-{server.id}-commands", work, server.group)

    def _submit(self, server: SimServer, count: int, apart: float) -> None:
        raft, group = server.raft, server.group
        for number in range(count):
            try:
                if isinstance(server.fsm, KvFsm):
                    command = encode_command(f"{server.id}.{number}", ("get",))
                    led_in = leads_in(server)
                    self.cluster.judge.asked(server, group, command, raft.apply(command, 0.0), led_in)
                else:
                    raft.barrier(0.0)
            except RaftError:
                return
            if apart:
                self.pause(apart)

    # -- trouble -----------------------------------------------------------------------------------

    def lose(self, server: SimServer, how: Loss) -> None:
        """Until it is brought back; nothing if it is lost already."""
        cluster = self.cluster
        if server in self._lost:
            return
        self._lost[server] = how
        cluster.scheduler.note(server.id, how.value)
        if how in (Loss.KILLED, Loss.WITHOUT_POWER):
            cluster.crash(server, power_loss=how is Loss.WITHOUT_POWER)
        elif how is Loss.FROZEN:
            cluster.freeze(server)
        self._cut_links()

    def add_server(self) -> SimServer:
        """One more, to whom those who are lost are lost as well."""
        server = self.cluster.add_server()
        self._cut_links()
        return server

    def _cut_links(self) -> None:
        cluster, everybody = self.cluster, self.cluster.servers.values()
        for server, how in self._lost.items():
            inwards = links_between(cluster, everybody, [server]) if how in (Loss.CUT_OFF, Loss.DEAF) else []
            outwards = links_between(cluster, [server], everybody) if how in (Loss.CUT_OFF, Loss.MUTE) else []
            cluster.network.cut(server, inwards + outwards)

    def bring_back(self, server: SimServer) -> None:
        """However it was lost."""
        self._lost.pop(server, None)
        self.cluster.network.mend(server)
        self.cluster.thaw(server)
        if not server.is_up:
            self.cluster.revive(server)

    def bring_all_back(self) -> None:
        """End all trouble; clients ask for nothing until the episode is judged."""
        cluster = self.cluster
        cluster.clients_wait = True
        cluster.scheduler.unhold(self)
        cluster.heal()
        for server in list(self._lost):
            self.bring_back(server)
        for server in cluster.servers.values():
            server.fsm_delay = 0.0
        self._keep_lists_in_step()
        cluster.revive_all()

    def replace_the_stranded(self) -> None:
        """Give a new disk to all who stand on a restore that the others went on without.

        The next story must not find one: disks are not replaced while members change.
        """
        cluster, judge = self.cluster, self.cluster.judge
        stranded = [
            server
            for server in cluster.servers.values()
            if judge.restores.is_overtaken(judge.seen(server.id).disk, judge.committed)
        ]
        self._keep_lists_in_step()
        for server in stranded:  # all at once, for each waits until it has heard every other voter
            cluster.wipe(server)
            cluster.revive(server)

    def _keep_lists_in_step(self) -> None:
        """A server with a new disk would wait for ever for one that its list names, and that has left."""
        for server in self.cluster.judge.roster.member_servers():
            server.asks = self.cluster.judge.members

    def stumble(self, server: SimServer, threads: Sequence[str], rng: Random) -> None:
        """For a while one of the server's ``threads`` wakes late now and then, so that short moments last."""
        name = f"pyraft-{server.id}-{rng.choice(threads)}"
        for task in self.cluster.scheduler.tasks(server.group):
            if task.name == name:
                self.cluster.scheduler.spawn("fault-stumble", partial(self._trip, task, Random(rng.random())))

    def _trip(self, task: SimTask, rng: Random) -> None:
        scheduler = self.cluster.scheduler
        for _ in range(_STUMBLES):
            turns = task.turns + rng.randint(1, 3)
            if not self.wait(lambda: task.turns >= turns, _WRITES_WITHIN):  # noqa: B023
                return
            scheduler.hold(rng, lambda one: one is task)
            self.pause(rng.random() * _STUMBLES_FOR)
            scheduler.unhold(rng)

    def interrupt(self, server: SimServer, step: int) -> bool:
        """Kill the server in the write that follows ``step`` others; it starts again out of earshot.

        Returns whether there was such a write; the server is killed without one, too.
        """
        cluster, disk, seen = self.cluster, server.disk, self.cluster.judge.seen(server.id)
        aim = seen.steps + step
        lags = len(seen.logs) < len(
            cluster.judge.committed
        )  # its leader may still wait for an earlier answer
        seconds = _WRITES_WITHIN + (2 * cluster.config.election_timeout if lags else 0.0)
        came = self.wait(lambda: seen.steps >= aim and (disk.in_flight or disk.closing), seconds)
        if server in self._lost or not server.is_serving:
            return False
        self.lose(server, Loss.CUT_OFF)
        lands, disk.lands = disk.lands, 0.0  # else it is as if it had died in the next one
        cluster.crash(server)
        disk.lands = lands
        cluster.revive(server)
        self.aftermath.check_start(server)
        self.bring_back(server)
        return came

    def interrupt_again_and_again(self, server: SimServer, rng: Random) -> None:
        """Let it get through a write or two each time, until it has no more to make."""
        step = rng.randint(0, 2)
        for _ in range(_DEATHS):
            if not self.interrupt(server, step):
                return
            step = rng.choice([0, 1, 1, 1, 2])

    def keep_from(self, leader: SimServer, unreached: Iterable[SimServer], is_answered: bool) -> None:
        """Nothing of the leader's gets to ``unreached``; unless it ``is_answered``, nothing at all gets to it."""
        cluster = self.cluster
        back = [] if is_answered else links_between(cluster, cluster.servers.values(), [leader])
        cluster.network.cut(self, links_between(cluster, [leader], list(unreached)) + back)

    def hold_entries(self, but_for: SimServer | None = None) -> None:
        """Leaders send heartbeats and no entries."""
        spared = "" if but_for is None else f"-repl-{but_for.id}"
        self.cluster.scheduler.hold(
            self, lambda task: "-repl-" in task.name and not (spared and task.name.endswith(spared))
        )

    def release(self) -> None:
        """End ``keep_from`` and ``hold_entries``."""
        self.cluster.network.mend(self)
        self.cluster.scheduler.unhold(self)

    # -- messages that come late -------------------------------------------------------------------

    def echo(self, rng: Random) -> None:
        """Requests of terms that their receivers have left arrive once more."""
        judge = self.cluster.judge
        old = [
            (src, dst, request)
            for (src, dst, _, _), request in self._said.items()
            if request.term < judge.seen(dst.split(":")[0]).ballot.term
        ]
        for src, dst, request in rng.sample(old, min(len(old), _ECHOES)):
            self.cluster.network.deliver_again(src, dst, request, rng.random() * 0.01)

    def request_sent(self, src: str, dst: str, request: AnyRequest) -> None:
        """As ``NetworkWatcher``."""
        if isinstance(request, _ECHOED):
            self._said[src, dst, type(request), getattr(request, "is_heartbeat", False)] = request

    def response_sent(self, src: str, dst: str, request: AnyRequest, response: AnyResponse) -> None:
        """As ``NetworkWatcher``."""
