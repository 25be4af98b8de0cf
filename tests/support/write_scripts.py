"""A simulated cluster in which the test decides who campaigns and which messages arrive, and writes are audited."""

from dataclasses import dataclass, field
from functools import partial

from pyraft import FSM, Config, RaftState
from pyraft.errors import NotAppliedError, ResultUnavailableError, TransportError
from pyraft.messages import AppendEntriesRequest, AskRequest, RequestPreVoteRequest, RequestVoteRequest
from pyraft.testing import SimCluster
from pyraft.transport.base import IncomingRpc

MOMENT = 0.1  # virtual seconds, enough for many round trips


class Journal(FSM):
    """A list of commands. The result of a command is its position, from 1."""

    def __init__(self):
        self.commands = []

    def apply(self, log):
        self.commands.append(log.data)
        return len(self.commands)

    def snapshot(self):
        return b"\n".join(self.commands)

    def restore(self, source):
        self.commands = source.read().splitlines()


def votes(request):
    return isinstance(request, RequestVoteRequest)


def pre_votes(request):
    return isinstance(request, RequestPreVoteRequest)


def appends(request):
    return isinstance(request, AppendEntriesRequest)


def entries_from(index):
    return lambda request: appends(request) and any(entry.index >= index for entry in request.entries)


def forwards(request):
    return isinstance(request, AskRequest) and request.to.startswith("\0apply") and bool(request.data)


def is_leading(server):
    return server.is_up and server.raft.state is RaftState.LEADER


@dataclass(eq=False)
class Rule:
    action: str
    matches: object
    times: float
    held: list = field(default_factory=list)


class WriteScript(SimCluster):
    """A settled cluster that n1 leads in term 2. Its log ends at index 2, and its timers outlast a script."""

    _has_builtin_fsm = True  # This avoids real threads, which are slower.

    def __init__(self, size=3, timeout=20.0, pre_vote=False, fsm=Journal, **settings):
        self._rules, self._received, self._writes, self._side = [], [], [], set()
        timers = dict.fromkeys(["heartbeat_timeout", "election_timeout", "leader_lease_timeout"], timeout)
        super().__init__(size, 1, fsm, Config(pre_vote=pre_vote, **timers, **settings))
        self.network.is_tampered_with = True
        self.elect(self.servers["n1"])
        self.until(lambda: all(server.raft.applied_index == 2 for server in self.servers.values()))

    def __enter__(self):
        return self, *self.servers.values()

    def until(self, condition, seconds=10.0):
        assert condition() or self.scheduler.wait_until(condition, self.now + seconds), self.describe()

    # -- messages --

    def intercept(self, action, kind, src=None, dst=None, times=float("inf")):
        """Do ``action`` to matching RPCs: "lose request", "lose response", "hold request" or "hold response".

        The sender notices a loss at once. ``release`` delivers what is held.
        """

        def matches(server, request):
            return kind(request) and dst in (None, server) and (src is None or src.id == request.header.id)

        self._rules.append(Rule(action, matches, times))
        return self._rules[-1]

    def release(self, rule):
        """End ``rule``, and deliver the messages that it holds."""
        self._rules.remove(rule)
        for server, deliver in rule.held:
            self.scheduler.spawn("late", deliver, server.group)
        self.run(MOMENT)

    def release_all(self):
        for rule in list(self._rules):
            self.release(rule)

    def isolate(self, *side):
        """Lose the requests between ``side`` and the other servers, in place of any earlier isolation."""
        self._side = {server.id for server in side}

    def repeat(self, kind, dst):
        """Deliver again every matching request that was ever sent to ``dst``, lost or not, newest first."""
        for server, request in self._received[::-1]:
            if server is dst and kind(request):
                rpc = IncomingRpc(request, lambda response: None)
                self.scheduler.spawn("repeat", partial(self._deliver, dst, rpc), dst.group).join()
        self.run(MOMENT)

    def _start(self, server):
        super()._start(server)
        if server.boot_error is None:
            server.raft._node.receive = partial(self._receive, server)

    def _deliver(self, server, rpc):
        node = server.raft._node
        type(node).receive(node, rpc)

    def _receive(self, server, rpc):
        request = rpc.request
        self._received.append((server, request))
        if (server.id in self._side) != (request.header.id in self._side):
            rpc.respond(TransportError("lost"))
            return
        rule = next((rule for rule in self._rules if rule.times and rule.matches(server, request)), None)
        if rule is None:
            self._deliver(server, rpc)
            return
        rule.times -= 1

        def hold(response):
            rule.held.append((server, partial(rpc.respond, response)))

        match rule.action:
            case "lose request":
                rpc.respond(TransportError("lost"))
            case "lose response":
                self._deliver(server, IncomingRpc(request, lambda _: rpc.respond(TransportError("lost"))))
            case "hold request":
                rule.held.append((server, partial(self._deliver, server, IncomingRpc(request, rpc.respond))))
            case "hold response":
                self._deliver(server, IncomingRpc(request, hold))
            case _:
                raise ValueError(f"unknown action {rule.action!r}")

    # -- elections --

    def campaign(self, candidate):
        """Make the followers forget their leader, as their timers would, and let ``candidate`` campaign once."""
        for server in self.servers.values():
            if server.is_up and not is_leading(server):
                server.raft._state.leader = None
        candidate.raft.campaign()
        self.run(MOMENT)

    def elect(self, candidate):
        self.campaign(candidate)
        if not is_leading(candidate):  # The voters may have voted in that term.
            self.restart(candidate)
            self.campaign(candidate)
        assert is_leading(candidate), self.describe()

    # -- writes --

    def submit(self, server, command, forward=False, timeout=None):
        """Submit a command that ``finish`` will audit, and return its future at once."""
        future = server.raft.apply(command, timeout, forward=forward)
        self._writes.append((server, command, future))
        return future

    def write(self, server, *commands, forward=False, timeout=None):
        """Submit ``commands`` together, let a moment pass, and return the future of the last one."""
        # A server that is frozen takes the commands as one batch.
        self.freeze(server)
        for command in commands:
            future = self.submit(server, command, forward, timeout)
        self.thaw(server)
        self.run(MOMENT)
        return future

    def finish(self):
        """Deliver everything, compare each write's outcome with the members' journal, and return that journal."""
        self.isolate()
        self.release_all()
        leader = self.leader()
        members = [self.servers[member.id] for member in leader.raft._state.configuration.servers]
        self.until(lambda: all(s.raft.applied_index == leader.raft.last_index for s in members))
        self.run(3 * MOMENT)  # A command that is wrongly sent again needs time to show.
        journal = leader.fsm.commands
        assert all(server.fsm.commands == journal for server in members)
        self._audit(journal)
        return journal

    def _audit(self, journal):
        possible, claimed, latest = [], set(), {}
        for server, command, future in self._writes:
            error = future.exception(0) if future.done() else TimeoutError()
            if not isinstance(error, NotAppliedError):
                possible.append(command)
            if isinstance(error, ResultUnavailableError):
                assert command in journal, "a lost write was reported as applied"
            if error is None:
                position = future.result()
                assert journal[position - 1 : position] == [command], "an acknowledged write is lost"
                assert position not in claimed, "two writes got the result of one entry"
                assert position > latest.get(server, 0), "writes were reordered"
                claimed.add(position)
                latest[server] = position
        for command in journal:
            assert journal.count(command) <= possible.count(command), "applied twice, or despite a rejection"
