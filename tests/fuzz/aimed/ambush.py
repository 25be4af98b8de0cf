"""Faults that are triggered by the messages and disk writes of a request.

An ambush starts an election, a snapshot transfer or an operation of ``Raft``, and strikes when a certain kind of
message is sent, received, stored or answered. Each seed uses only a few kinds of requests and faults, so that it
tries many combinations of those.
"""

from collections.abc import Callable, Container, Sequence
from functools import partial
from math import inf
from random import Random
from typing import Any

from pyraft.testing.checkers.futures import leader_term
from pyraft.testing.cluster import SimCluster, SimServer
from pyraft.testing.faults.election import _hold_votes_across_rival
from pyraft.testing.faults.network import links_between
from pyraft.testing.faults.process import MAX_DRIFT
from pyraft.testing.faults.restore import draw_state, restore
from pyraft.testing.faults.targeted import FaultScript, _others

from ..liveness.lasting import SLOW_FAULTS, inject
from ..network import scripted_network
from .base import AimedFault
from .false_start import false_start
from .triggers import MESSAGE_KINDS, Rule, Triggers

_ROUND_TRIPS = 0.02  # virtual seconds in which a healthy cluster completes most requests
_LOG = ("entries", "commit")
_STORED = ("entries", "vote", "snapshot")
_THREADS = ("-main", "-main", "-fsm", "-fsm", "-repl-", "-beat-", "-read", "-call", "-apply", "-snap", "net-")


class Ambush(AimedFault):
    """Makes a request, waits for one of the events that it causes, and strikes the servers involved.

    Each run uses only a few kinds of requests and of blows, so that it tries many combinations of those
    (swarm testing).
    """

    name = "ambush"

    def begin(self, cluster: SimCluster, rng: Random) -> None:
        super().begin(cluster, rng)
        self._triggers, requests = Triggers(cluster), self._requests
        cluster.network.call_filter = self._triggers.filter_call
        self._is_striking = False
        self._curiosity = rng.choice(
            [0.0, 0.1, 0.5]
        )  # A read also wakes threads, which can hide a lost wake-up.
        # A disk must not be replaced while the members change.
        self._opening = rng.choice([None, None, None, self._add_nonvoters, self._add_nonvoters, self._wipe])
        baits: list[tuple[Callable[[SimServer], None], Sequence[str]]] = [
            *[(requests.forward, ("ask",))] * 5,
            (requests.forward, _LOG),
            *[(requests.read, ("read", "read", "heartbeat"))] * 2,
            (lambda server: requests.write(self._leader()), _LOG),
            (requests.transfer, ("timeout now", "timeout now", "vote", "entries", "heartbeat")),
            (self._overtake, ("snapshot",)),
            (self._unseat, ("pre-vote", "vote", "vote", "entries")),
        ]
        self._baits = self._some(baits)
        self._changes_members = self._opening != self._wipe and rng.random() < 0.3
        if self._changes_members:
            self._baits.append((requests.change, _LOG))
            self._baits.append((requests.change_members, ("ask", *_LOG)))
        operations = [
            (requests.barrier, _LOG),
            (requests.snapshot, ("snapshot",)),
            (requests.backup, ("snapshot",)),
            (requests.verify_state, ("ask", "ask", "entries")),
            (requests.campaign, ("pre-vote", "vote")),
        ]
        if cluster.clients:  # In the service workload, the gateway owns these requests.
            operations.append((requests.ask, ("ask",)))
        self._baits += self._some(operations, 0, 2)
        # A restore that fails costs a disk.
        if self._opening is None and not self._changes_members and rng.random() < 0.5:
            self._baits.append((self._restore, ("snapshot",)))
        if self._opening is None and cluster.scheduler.random("held votes").random() < 0.15:
            self._opening = self._delay_votes
        blows = [self._cut, self._filter, self._starve_log, self._overtake, self._restart, self._stall]
        blows += [self._depose, self._depose, self._transfer, self._reelect, self._refuse, self._reset]
        blows += [self._fail_disk, requests.administer]
        self._blows = self._some(blows, 2, 6)
        cluster.network.conditions.reset_probability = rng.choice([0.7, 1.0, 1.0])
        cluster.scheduler.spawn("fault-witness", self._witness)

    def _inject(self, leader: SimServer) -> None:
        cluster, rng = self._cluster, self._rng
        opening, self._opening = self._opening, None
        for server in cluster.servers.values():
            server.clock.drift(1.0 + MAX_DRIFT * rng.choice([-1, 0, 1]))
        victim = rng.choice([leader, *_others(cluster, leader) * 4])
        # A waiting read makes the leader send commits sooner, so most runs must do without one.
        if cluster.scheduler.random("waits").random() < 0.35:
            for server in list(cluster.servers.values()):
                self._requests.wait(server)
        # The first read opens the pipelines for direct reads, and the first forwarded command probes the leader.
        self._requests.read(leader)
        if rng.random() < 0.8:
            self._requests.write(victim, forward=True, count=1)
        cluster.scheduler.sleep(self._timeout / 4)
        if opening is not None and len(cluster.servers) >= 3:
            opening(leader)
        self._is_striking = cluster.network.is_tampered_with = True
        # The service workload has no such clients, and only its applications can write.
        cluster.clients_wait = rng.random() < 0.5 and bool(cluster.clients)
        if rng.random() < 0.2:
            inject(cluster, rng.choice(SLOW_FAULTS), rng.choice(_others(cluster)), self._timeout / 5)
        if rng.random() < 0.2:  # What the server has promised must survive a restart with another setting.
            victim.settings = victim.settings | {"lease_reads": rng.random() < 0.3}
        if len(cluster.servers) > 3 and rng.random() < 0.3:
            self._dwindle()
        if (roll := rng.random()) < 0.2:
            self._pass_by(victim)
        elif roll < 0.32:
            self._hold_back(victim)
        elif roll < 0.52:
            self._crowd(victim)
        elif roll < 0.67:
            self._cut_snapshot_short(victim)
        elif roll < 0.74:
            self._outrun(victim)
        elif roll < 0.88:
            for _ in range(3):
                self._force_retry(rng.choice(_others(cluster, self._leader()) or [victim]))
        else:
            for _ in range(rng.randint(1, 3)):
                self._batter(rng.choice([victim, rng.choice(_others(cluster))]))
        cluster.scheduler.sleep(rng.choice([_ROUND_TRIPS, _ROUND_TRIPS, self._duration()]))
        for _ in range(
            rng.choice([0, 0, 2])
        ):  # The second read uses the paths that the first one found to work.
            for server in cluster.servers.values():
                self._requests.read(server)
            cluster.scheduler.sleep(1.5 * _ROUND_TRIPS)
        self._is_striking = cluster.network.is_tampered_with = False
        self._triggers.clear()
        for server in cluster.servers.values():
            server.clock.drift(1.0)

    def _lure(self, server: SimServer) -> tuple[Callable[[SimServer], None], list[SimServer]]:
        """Make a request that concerns ``server``, wait for one of its events, and lose or delay that message.

        Returns:
            The function that made the request, and the servers involved.
        """
        rng = self._rng
        bait, kinds = rng.choice(self._baits)
        kind = rng.choice(kinds)
        bait(server)
        involved = self._await(kind, self._timeout * (2 if bait in (self._overtake, self._unseat) else 0.3))
        if involved and rng.random() < 0.15:  # Strike at the retry instead.
            involved = self._await(kind, 2.5 * self._timeout)
        if rng.random() < 0.25:
            self._add_rule(involved[:1], involved[1:], [kind], self._delay())
        return bait, [server, *involved]

    def _await(self, kind: str, timeout: float) -> list[SimServer]:
        rng = self._rng
        stage = rng.choice(["sent", "received", "answered", "stored" if kind in _STORED else "answered"])
        delay = self._delay() if rng.random() < 0.75 else 0.0
        # Only the messages that go to every peer are sure to recur.
        skips = rng.randrange(3) if rng.random() < (0.5 if kind in ("heartbeat", *_LOG) else 0.1) else 0
        ids = self._triggers.wait([kind], stage, skips, delay, timeout)
        return [self._cluster.servers[id] for id in ids]

    def _pass_by(self, server: SimServer) -> None:
        """Interrupt a request, and let the cluster move on to another leader or a snapshot before it resumes.

        Blows in random order rarely get this far, because a few of them leave no working quorum.
        """
        cluster, rng, leader = self._cluster, self._rng, self._leader()
        is_behind = rng.random() < 0.5
        if is_behind:
            self._add_rule(_others(cluster), [server], _LOG, inf)
        if rng.random() < 0.4:
            self._add_rule([leader], _others(cluster), _LOG, inf)
        bait, involved = self._lure(server)
        if rng.random() < 0.25:
            self._deal(involved)
        cluster.scheduler.sleep(rng.choice([0.0, 0.003, _ROUND_TRIPS]))
        if rng.random() < 0.8 and bait != self._unseat:
            # A transfer needs a target that has the entire log.
            change = self._kill_leader if self._triggers.rules else self._transfer
            rng.choice([self._depose, self._depose, change])(server)
        if rng.random() < 0.4:
            rng.choice([bait, self._requests.forward])(server)
        if is_behind and rng.random() < 0.7:
            self._heal()  # Without the server, a quorum may need the former leader.
            del self._triggers.rules[1:]
            self._overtake(server)
        if rng.random() < 0.2:
            self._deal(involved)

    def _hold_back(self, server: SimServer) -> None:
        """Hold the responses to a request back until they are stale and a later request is waiting for its own."""
        cluster, rng, requests = self._cluster, self._rng, self._requests
        server = rng.choice([server, self._leader()])
        read = requests.read, ("heartbeat" if server is self._leader() else "read",)
        bait, kinds = rng.choice([read, rng.choice(self._baits)])
        bait(server)
        ids = self._triggers.wait([rng.choice(kinds)], "answered", 0, 0.0, self._timeout / 2)
        if not ids:
            return
        responder, caller = (cluster.servers[id] for id in ids)
        sources = _others(cluster, caller)
        change: Callable[[SimServer], None]
        if rng.random() < 0.25:  # The caller can take part in later terms without the responder.
            sources, change = [responder], rng.choice([self._depose, self._reelect])
        elif caller is self._leader():
            change = self._silence
        else:
            change = rng.choice([requests.write, requests.write, self._transfer])
        cluster.scheduler.record("hold back", [source.id for source in sources], caller.id)
        for source in sources:
            scripted_network(cluster).hold_back(source.address, caller.address)
        if rng.random() < 0.85:  # The round is given up, and the next one may go to other peers.
            cluster.scheduler.sleep(1.2 * _ROUND_TRIPS)
            bait(server)
        cluster.scheduler.sleep(rng.choice([0.003, 1.2 * _ROUND_TRIPS]))
        change(self._leader())
        for _ in range(2):
            cluster.scheduler.sleep(rng.choice([0.003, _ROUND_TRIPS / 2]))
            bait(server)
            cluster.scheduler.sleep(rng.choice([0.0001, 0.002]))
            scripted_network(cluster).release(caller.address)

    def _force_retry(self, server: SimServer) -> None:
        """Withhold a request or its response, and break the connection before or after a change of the leader.

        No step waits for a timeout, so this costs few heartbeats.
        """
        cluster, rng, leader, requests = self._cluster, self._rng, self._leader(), self._requests
        forward = rng.choice([requests.forward, requests.forward_burst])
        bait, kinds = rng.choice([(forward, ("ask",)), rng.choice(self._baits)])
        if rng.random() < 0.2:  # The request and its retry then wait side by side.
            self._hold(leader, "-main")
        bait(server)
        self._triggers.wait([rng.choice(kinds)], rng.choice(["sent", "answered"]), 0, inf, 2 * _ROUND_TRIPS)
        changes = rng.choice([[], [self._restart], [self._transfer], [self._reelect]])
        steps = [partial(change, leader) for change in changes]
        steps += [
            partial(self._reset, server),
            partial(rng.choice([requests.read, requests.forward]), server),
        ]
        for step in rng.sample(steps, len(steps)):
            cluster.scheduler.sleep(rng.choice([0.0, 0.003, _ROUND_TRIPS / 2]))
            step()
        # A probe precedes the retry of a forwarded command.
        if rng.random() < 0.2 and self._triggers.wait(["other"], "answered", 0, 0.0, 2 * _ROUND_TRIPS):
            cluster.crash(leader, power_loss=True)
        cluster.scheduler.sleep(2 * _ROUND_TRIPS)
        self._heal()
        if cluster.current_leader() is None:
            requests.campaign(rng.choice([leader, server]))
            cluster.scheduler.sleep(_ROUND_TRIPS)

    def _outrun(self, server: SimServer) -> None:
        """Stall a thread in the middle of a request, until its result is stale and another request is waiting."""
        cluster, rng, requests = self._cluster, self._rng, self._requests
        bait, kind, threads = rng.choice(
            [
                (requests.read, "read", ("-call", "-call", "-read", "-main", "-fsm")),
                (requests.forward, "ask", ("-apply", "-apply-call", "-fsm")),
                (self._overtake, "snapshot", ("-snapshot-", "-snapshot-", "-fsm")),
            ]
        )
        bait(server)
        self._triggers.wait([kind], "received", 0, 0.0, self._timeout)
        cluster.scheduler.sleep(rng.random() * 0.001)
        self._hold(server, rng.choice(threads), spares_new=True)
        cluster.scheduler.sleep(_ROUND_TRIPS / 2)
        rng.choice([requests.write, requests.write, self._transfer, self._depose])(self._leader())
        cluster.scheduler.sleep(_ROUND_TRIPS)
        (requests.forward if kind == "ask" else requests.read)(server)
        cluster.scheduler.sleep(rng.choice([_ROUND_TRIPS, 1.3 * self._timeout, 1.3 * self._timeout]))
        self._heal()

    def _crowd(self, server: SimServer) -> None:
        """Let many requests overlap on an erratic network, so that each finds the others half done."""
        cluster, rng, requests = self._cluster, self._rng, self._requests
        rare = [bait for bait, _ in self._baits if bait not in (self._overtake, self._unseat)]
        rare += [requests.transfer, requests.campaign]
        common = [requests.read, *self._some([requests.read, requests.forward, requests.forward_burst], 1, 2)]
        self._triggers.noise = rng.choice([0.1, 0.3])
        for _ in range(12):
            for request in rng.choices(rare if rng.random() < 0.3 else common, k=2):
                request(rng.choice([server, self._leader(), rng.choice(_others(cluster))]))
                cluster.scheduler.sleep(rng.choice([0.0, 0.001, 0.003]))
            cluster.scheduler.sleep(rng.random() * _ROUND_TRIPS)
        self._triggers.noise = 0.0

    def _cut_snapshot_short(self, server: SimServer) -> None:
        """Crash a server, or change its leader, between the steps of taking or installing a snapshot."""
        cluster, rng = self._cluster, self._rng
        if server is self._leader() or rng.random() < 0.2:
            cluster.crash_at(server, "after snapshot")
            self._requests.snapshot(server)
        else:
            self._strand(server)
            if not self._triggers.wait(["snapshot"], "received", 0, 0.0, self._timeout):
                return
            if rng.random() < 0.4:
                cluster.crash_at(server, rng.choice(["after snapshot", "after compaction"]))
                cluster.scheduler.wait_until(lambda: not server.is_up, cluster.now + 3 * _ROUND_TRIPS)
            else:
                cluster.scheduler.sleep(rng.choice([0.0, 0.001, 0.001]))
                self._hold(server, "-snapshot-", spares_new=True)
                successor = rng.choice(_others(cluster, self._leader(), server) or [server])
                self._change_leader(self._requests.transfer, successor, 2 * _ROUND_TRIPS)
                cluster.scheduler.sleep(rng.random() * _ROUND_TRIPS)
                self._heal()
        cluster.scheduler.sleep(_ROUND_TRIPS)
        if not server.is_up or rng.random() < 0.3:
            false_start(cluster, server)
        self._heal()

    def _strand(self, server: SimServer) -> None:
        """Let a snapshot, often of a later term, replace the entries that the server's requests wait for."""
        cluster, rng = self._cluster, self._rng
        self._add_rule(_others(cluster), [server], _LOG, inf)
        self._requests.forward(server)
        self._triggers.wait(["ask"], "answered", 0, rng.choice([0.0, 0.0, inf]), _ROUND_TRIPS)
        self._requests.read(server)
        if rng.random() < 0.5:
            cluster.scheduler.sleep(_ROUND_TRIPS / 2)
            self._transfer(self._leader())
        self._triggers.rules.pop()
        self._overtake(server)

    def _dwindle(self) -> None:
        """Silence the followers one by one, so that requests meet a bare quorum and then one server less."""
        cluster, rng, leader = self._cluster, self._rng, self._leader()
        followers = rng.sample(_others(cluster, leader), len(cluster.servers) - 1)
        for follower in followers[:-1]:
            scripted_network(cluster).hold_back(follower.address, leader.address)
            self._requests.write(leader, count=1)
            for reader in (leader, followers[-1]):
                self._requests.read(reader)
                cluster.scheduler.sleep(1.2 * _ROUND_TRIPS)
        self._heal()

    def _batter(self, server: SimServer) -> None:
        """Interrupt a request with a few blows in random order."""
        cluster, rng = self._cluster, self._rng
        if rng.random() < 0.4:
            self._deal([server])
        bait, involved = self._lure(server)
        for _ in range(rng.randint(1, 3)):
            self._deal(involved)
            if rng.random() < 0.5:
                rng.choice([bait, self._requests.read, self._requests.forward])(server)
            cluster.scheduler.sleep(rng.choice([0.0, 0.0, 0.003, _ROUND_TRIPS]))
        if self._triggers.rules and rng.random() < 0.3:
            self._triggers.rules.pop(rng.randrange(len(self._triggers.rules)))
        if rng.random() < 0.3:
            self._heal()

    def _deal(self, involved: list[SimServer]) -> None:
        blow, victim = self._rng.choice(self._blows), self._rng.choice([*involved, *involved, self._leader()])
        self._cluster.scheduler.record("blow", blow.__name__.strip("_"), victim.id)
        blow(victim)

    def _witness(self) -> None:
        """Make requests right after an election or a commit, which is when a server's view is stale."""
        cluster, observed = self._cluster, self._cluster.checker.observed

        def progress() -> tuple[int, int]:
            return observed.last_term, len(observed.committed)

        while True:
            before = progress()
            cluster.scheduler.wait_until(partial(lambda known: progress() != known, before))
            if not self._is_striking:
                continue
            is_election = observed.last_term != before[0]
            if is_election:
                cluster.scheduler.spawn("fault-greeter", partial(self._greet, self._leader()))
                cluster.scheduler.spawn("fault-reader", self._read_on_deposed)
            for server in cluster.servers.values():
                is_stale = observed.seen(server.id).hard_state.term < observed.last_term
                if self._rng.random() < (0.7 if is_stale else self._curiosity):
                    self._requests.read(server)
                if is_election and self._changes_members and self._rng.random() < 0.15:
                    self._requests.change(server)

    def _greet(self, leader: SimServer) -> None:
        """Deliver stragglers in a new term, and sometimes keep reading until its first entry is committed."""
        cluster, rng = self._cluster, self._rng
        self._triggers.release(lambda straggler: 0.8 if straggler.dst == leader.address else 0.25)
        if rng.random() < 0.25:
            for server in _others(cluster, leader):
                cluster.slow_disk(server, _ROUND_TRIPS / 2, _ROUND_TRIPS / 2)
            for _ in range(10):
                if self._is_striking and cluster.checker.committed[-1].term < cluster.checker.last_term:
                    self._requests.read(rng.choice([leader, leader, rng.choice(_others(cluster))]))
                    cluster.scheduler.sleep(rng.uniform(0.001, 0.004))

    def _read_on_deposed(self) -> None:
        """Keep reading on deposed leaders. Each round that fails leaves them fewer peers to choose from."""
        cluster = self._cluster
        for _ in range(4):
            cluster.scheduler.sleep(1.2 * _ROUND_TRIPS)
            for server in cluster.servers.values():
                if self._is_striking and 0 < leader_term(server) < cluster.checker.last_term:
                    self._requests.read(server)

    def _restore(self, server: SimServer) -> None:
        """Start a user restore on the leader."""
        cluster, leader = self._cluster, self._leader()
        state = draw_state(cluster, leader, self._rng, f"restored.{len(cluster.askers)}")
        if state is not None:
            work: Callable[[], Any] = partial(
                restore,
                cluster,
                leader,
                state,
                unless=lambda: not cluster.checker.can_lose_disk(),
                as_backup=self._rng.random() < 0.5,
            )
            cluster.askers.append(cluster.scheduler.spawn("fault-restore", work))

    # -- openings, which precede the first injection --

    def _add_nonvoters(self, leader: SimServer) -> None:
        cluster = self._cluster
        if len(cluster.servers) == 3:
            self._requests.change(cluster.add_server())
            self._settle()
        for server in self._some(_others(cluster, leader), 1, 2):
            if len(cluster.checker.members.voters) > 3:
                self._requests.change(server, keeps_member=True)
                self._settle()

    def _delay_votes(self, leader: SimServer) -> None:
        _hold_votes_across_rival(FaultScript(self._cluster, self), leader)
        self._settle()

    def _wipe(self, leader: SimServer) -> None:
        """Replace a follower's disk, and vary which kind of message reaches the empty server first."""
        cluster, rng, followers = self._cluster, self._rng, _others(self._cluster, leader)
        victim = rng.choice(followers)
        self._settle()  # A joining server cannot know which uncommitted entries it has acknowledged.
        cluster.wipe(victim, joining=rng.random() < 0.7)
        self._add_rule([leader], rng.choice([[victim], followers, followers]), _LOG, inf)
        self._add_rule([leader], [victim], [rng.choice(["heartbeat", "heartbeat", "other"])], inf)
        cluster.revive(victim)
        self._requests.write(leader)
        cluster.scheduler.sleep(rng.random() * self._timeout)

    # -- blows --

    def _cut(self, server: SimServer) -> None:
        """Cut some of the server's links in one direction."""
        is_outgoing = self._rng.random() < 0.5
        for other in self._some(_others(self._cluster, server), 1, 4):
            self._cluster.block(*((server, other) if is_outgoing else (other, server)))

    def _reset(self, server: SimServer) -> None:
        """Reset the connections from and to the server."""
        for other in _others(self._cluster, server):
            self._cluster.network.reset(server.address, other.address)
            self._cluster.network.reset(other.address, server.address)

    def _filter(self, server: SimServer) -> None:
        """Lose or delay some kinds of the messages to or from the server."""
        sources, targets = self._rng.sample([[server], _others(self._cluster, server)], 2)
        self._add_rule(sources, targets, self._some(MESSAGE_KINDS, 2, 7), self._delay())

    def _starve_log(self, server: SimServer) -> None:
        """Let heartbeats arrive long before entries, at this server or at all, whichever server leads."""
        servers = _others(self._cluster)
        self._add_rule(servers, self._rng.choice([[server], [server], servers]), _LOG, self._delay())

    def _overtake(self, server: SimServer) -> None:
        """Commit and compact entries without the server, so that it needs a snapshot."""
        cluster, rules = self._cluster, self._triggers.rules
        self._add_rule(_others(cluster, server), [server], _LOG, inf)
        committed, leader = cluster.checker.committed, self._leader()
        index = len(cluster.checker.seen(leader.id).logs)
        self._requests.write(leader, count=3)
        cluster.scheduler.wait_until(lambda: len(committed) > index, cluster.now + 2 * self._timeout)
        cluster.scheduler.sleep(_ROUND_TRIPS)
        for other in _others(cluster, server):
            if other is leader or self._rng.random() < 0.7:  # A successor may still have the entries.
                self._requests.snapshot(other)
        cluster.scheduler.sleep(_ROUND_TRIPS)
        rules.pop()
        if self._rng.random() < 0.7:  # Otherwise the snapshot waits for a lost request to time out.
            cluster.network.reset(leader.address, server.address)

    def _restart(self, server: SimServer) -> None:
        """Stop or crash the server, now or at its next durable step, and usually start it again at once."""
        cluster, rng = self._cluster, self._rng
        if rng.random() < 0.15:
            cluster.crash_at(server, times=rng.randint(1, 4), power_loss=rng.random() < 0.5)
            return
        if rng.random() < 0.15 and not cluster.scheduler.is_holding:
            cluster.stop(server)
        cluster.crash(server, power_loss=rng.random() < 0.3)
        if rng.random() < 0.7:
            cluster.revive(server)

    def _fail_disk(self, server: SimServer) -> None:
        """Fill the server's disk, or make its commits fail with an unknown outcome."""
        if self._rng.random() < 0.5:
            server.disk.is_full = True
        else:
            server.disk.conditions.io_error = 1.0

    def _stall(self, server: SimServer) -> None:
        """Stall the server's process, disk or state machine, or one kind of its threads."""
        match self._rng.randrange(6):
            case 0:
                self._cluster.freeze(server)
            case 1:
                self._cluster.slow_disk(server, self._duration(), self._timeout)
            case 2:
                server.fsm_delay, server.restore_delay = self._timeout / 5, self._duration()
            case _:
                self._hold(server, self._rng.choice(_THREADS))

    def _refuse(self, server: SimServer, others: Sequence[SimServer] = ()) -> None:
        """Make the server, and usually the others too, see the running leader refuse a connection."""
        cluster, rng, leader = self._cluster, self._rng, self._leader()
        mistaken = [
            other for other in others or _others(cluster, leader) if other is server or rng.random() < 0.93
        ]
        for other in mistaken:
            cluster.network.refuse(other.address, leader.address)
        if mistaken and rng.random() < 0.5:
            cluster.scheduler.sleep(_ROUND_TRIPS / 3)
            self._requests.campaign(rng.choice(mistaken))

    def _unseat(self, server: SimServer) -> None:
        """Separate the leader and the non-voters from a quorum, often without the leader noticing."""
        cluster, rng, leader = self._cluster, self._rng, self._leader()
        members = cluster.checker.members
        minority = [s for s in cluster.servers.values() if s is leader or not members.is_voter(s.id)]
        if len(members.voters) >= 5 and rng.random() < 0.7:
            minority.append(server)
        majority = _others(cluster, *minority)
        # Unlike a partition, rules spare the messages in transit and the refusals of connections.
        kinds = rng.choice([MESSAGE_KINDS, MESSAGE_KINDS, ("heartbeat", "vote", "pre-vote", *_LOG)])
        delay, is_only_deaf = rng.choice([inf, inf, 3 * self._timeout]), rng.random() < 0.3
        self._add_rule(majority, minority, kinds, delay, spares_responses=is_only_deaf)
        if is_only_deaf:  # Only the response to its next request tells the leader of its successor.
            self._hold(leader, "-beat-")
        self._add_rule(minority, majority, _LOG if is_only_deaf else kinds, delay)
        if rng.random() < 0.4:
            self._hold(leader, "-main")
        if majority and rng.random() < 0.15:  # A restart also makes a server forget its leader.
            for other in majority:
                cluster.revive(other)
            self._requests.campaign(rng.choice(majority))
        elif rng.random() < 0.8:
            cluster.scheduler.sleep(_ROUND_TRIPS / 4)  # A heartbeat in transit would undo the refusal.
            self._refuse(rng.choice(majority or minority), majority)

    def _kill_leader(self, server: SimServer) -> None:
        self._change_leader(self._restart, self._leader(), 2.5 * self._timeout)

    def _depose(self, server: SimServer) -> None:
        self._change_leader(self._unseat, server, 2.5 * self._timeout)

    def _silence(self, leader: SimServer) -> None:
        """Depose the leader by holding its messages back. A loss would break the streams that owe it a response."""
        for other in _others(self._cluster, leader):
            scripted_network(self._cluster).hold_back(leader.address, other.address)
        self._change_leader(self._refuse, leader, 2.5 * self._timeout)

    def _transfer(self, server: SimServer) -> None:
        self._change_leader(
            self._requests.transfer, self._rng.choice([server, self._leader()]), 2 * _ROUND_TRIPS
        )

    def _reelect(self, server: SimServer) -> None:
        """Transfer leadership away and back, so that messages of an earlier term find the same leader."""
        leader = self._leader()
        self._transfer(server)
        self._change_leader(self._requests.transfer, leader, 3 * _ROUND_TRIPS)

    def _change_leader(self, cause: Callable[[SimServer], None], server: SimServer, seconds: float) -> None:
        cluster, term = self._cluster, self._cluster.checker.last_term
        cause(server)
        cluster.scheduler.wait_until(lambda: cluster.checker.last_term > term, cluster.now + seconds)
        if self._rng.random() < 0.5:
            self._requests.write(self._leader())

    # -- draws --

    def _add_rule(
        self,
        sources: list[SimServer],
        targets: list[SimServer],
        kinds: Container[str],
        seconds: float,
        spares_responses: bool = False,
    ) -> None:
        self._cluster.scheduler.record(
            "delay", [s.id for s in sources], [s.id for s in targets], kinds, seconds
        )
        self._triggers.rules.append(
            Rule(links_between(self._cluster, sources, targets), kinds, seconds, spares_responses)
        )

    def _leader(self) -> SimServer:
        return self._cluster.current_leader() or self._rng.choice(_others(self._cluster))

    def _some[T](self, items: Sequence[T], least: int = 1, most: int = 3) -> list[T]:
        return self._rng.sample(items, min(self._rng.randint(least, most), len(items)))

    def _duration(self) -> float:
        return self._timeout * self._rng.choice([0.1, 0.5, 1.5, 3.0]) * self._rng.uniform(0.7, 1.3)

    def _delay(self) -> float:
        return inf if self._rng.random() < 0.4 else self._duration()
