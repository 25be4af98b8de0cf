"""Single-server fixtures: a threadless node for handler tests, and a running server with scripted peers."""

import random
import threading
from collections.abc import Sequence
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

from pyraft import FSM, Config, Raft
from pyraft.configuration import Configuration, Server
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.apply.notifier import Notifier
from pyraft.core.context import NodeContext
from pyraft.core.rules.election import HardState
from pyraft.core.rules.membership import Configurations
from pyraft.core.state.events import ProposalsWaiting
from pyraft.core.state.node_state import NodeState, encode_hard_state
from pyraft.core.state.proposals import ProposalQueue
from pyraft.log import Log
from pyraft.logstore import InmemStore
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    RequestPreVoteRequest,
    RequestPreVoteResponse,
    RequestVoteRequest,
    RequestVoteResponse,
    RpcHeader,
    TimeoutNowRequest,
)
from pyraft.raft import bootstrap_cluster
from pyraft.runtime.threads import NotifyChannel, ThreadRuntime
from pyraft.snapshots import DiscardSnapshotStore, SnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from pyraft.transport.base import IncomingRpc
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.logs import stored


def fail_futures_inline(futures, make_error):
    """Fail ``futures`` on the calling thread instead of the notifier thread."""
    for future in futures:
        future.try_set_exception(make_error())


class ManualClockRuntime(ThreadRuntime):
    """A thread runtime whose clock advances only when the test changes ``at``."""

    def __init__(self) -> None:
        super().__init__()
        self.at = 1000.0

    def now(self) -> float:
        return self.at

    def through_sleep(self) -> float:
        return self.at

    def random(self, stream: str) -> random.Random:
        return random.Random(stream)


class RecordingFSM(FSM):
    """An FSM that records applied entries and returns each command in uppercase."""

    def __init__(self) -> None:
        self.applied: list[Log] = []

    def apply(self, log: Log) -> object:
        self.applied.append(log)
        return log.data.upper()

    def snapshot(self) -> bytes:
        return b""

    def restore(self, source: object) -> None:
        self.applied = []


class GatedFSM(RecordingFSM):
    """An FSM that blocks in ``apply()`` until ``gate`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.inside = threading.Event()

    def apply(self, log: Log) -> object:
        self.inside.set()
        assert self.gate.wait(WAIT_TIMEOUT)
        return super().apply(log)


def voters(*names: str) -> Configuration:
    """Return a configuration of the voters ``names``, each with its name as its address."""
    return Configuration.of_voters({name: name for name in names})


# For a leader whose replicators never run.
NO_SNAPSHOTS = SimpleNamespace(for_peer=lambda replication: None)
S1_TO_S3 = voters("s1", "s2", "s3")
S1_TO_S5 = voters("s1", "s2", "s3", "s4", "s5")


class FailingStore(InmemStore):
    """A store that records its writes in order. If ``error`` is set, writes raise it and store nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[str] = []
        self.error: Exception | None = None

    def _note(self, what: str) -> None:
        if self.error is not None:
            raise self.error
        self.writes.append(what)

    def set(self, key: bytes, value: bytes) -> None:
        self._note("ballot")
        super().set(key, value)

    def store_logs(self, logs: Sequence[Log]) -> None:
        self._note("entries")
        super().store_logs(logs)

    def replace_suffix(self, logs: Sequence[Log]) -> None:
        self._note("entries")
        super().replace_suffix(logs)


class StallingStore(InmemStore):
    """A store whose log writes block while ``open`` is cleared, and then raise ``error`` if it is set."""

    def __init__(self) -> None:
        super().__init__()
        self.open = threading.Event()
        self.open.set()
        self.stalled = threading.Event()
        self.error: Exception | None = None

    def store_logs(self, logs: Sequence[Log]) -> None:
        if not self.open.is_set():
            self.stalled.set()
            assert self.open.wait(WAIT_TIMEOUT)
        if self.error is not None:
            raise self.error
        super().store_logs(logs)


def server(
    drawn: str = "",
    *,
    term: int = 0,
    voted_for: str | None = None,
    id: str = "s1",
    configuration: Configuration = S1_TO_S3,
    store: InmemStore | None = None,
    **settings: object,
) -> NodeContext:
    """Return a threadless node with the log ``drawn``. ``settings`` are passed to ``Config``.

    The configuration is installed without a log entry, so that index 1 can hold a command as in the paper's
    figures.
    """
    if store is None:
        store = stored(drawn)
    if term or voted_for:
        store.set(b"Ballot", encode_hard_state(HardState(term, voted_for)))
    runtime = ManualClockRuntime()
    state = NodeState(id, store, store)
    state.configurations = Configurations(configuration, 0, configuration, 0)
    inbox = runtime.inbox("main")
    node = NodeContext(
        config=Config(local_id=id, **settings),
        runtime=runtime,
        transport=InmemTransport(InmemNetwork(runtime), id),
        state=state,
        inbox=inbox,
        proposals=ProposalQueue(runtime, NotifyChannel(inbox, ProposalsWaiting()), 100, 10_000),
        fsm=FsmRunner(runtime, id, RecordingFSM(), state.log, lambda: None, fail_futures_inline),
        notifier=Notifier(runtime, id),
        spawn=lambda name, run: runtime.spawn(name, run),
    )
    return node


def restarted(node: NodeContext, store: InmemStore) -> NodeContext:
    """Return ``node`` as it would restart after a crash, with only the state in ``store``."""
    return server(id=node.id, configuration=node.state.configuration, store=store)


def append_request(
    term: int,
    prev: tuple[int, int] = (0, 0),
    logs: Sequence[Log] = (),
    commit: int = 0,
    leader: str = "s2",
) -> AppendEntriesRequest:
    """Build an AppendEntries request. ``prev`` is (prevLogIndex, prevLogTerm)."""
    return AppendEntriesRequest(RpcHeader(leader, leader), term, prev[0], prev[1], logs, commit)


def vote_request(term: int, last: tuple[int, int], candidate: str = "s2", transfer: bool = False):
    """Build a RequestVote request. ``last`` is the (index, term) of the candidate's last entry."""
    return RequestVoteRequest(RpcHeader(candidate, candidate), term, last[0], last[1], transfer)


def pre_vote_request(term: int, last: tuple[int, int], candidate: str = "s2"):
    return RequestPreVoteRequest(RpcHeader(candidate, candidate), term, last[0], last[1])


class ScriptedPeer:
    """A fake peer that grants votes and accepts entries by default.

    Attributes:
        requests: All received requests, in order.
        matched: The index of the last accepted entry.
        mute: Whether the peer ignores all requests.
        holds_appends: Whether requests with entries are kept in ``held`` without a response.
        term: The term of its responses, or None to use the term of the request.
        is_strict: Whether the peer rejects requests whose previous index is above ``matched``.
        promises: The duration in milliseconds of the read lease that the peer grants on request.
    """

    def __init__(self, network: InmemNetwork, id: str) -> None:
        self.id = id
        self.requests: list[object] = []
        self.matched = 0
        self.mute = False
        self.votes = True
        self.holds_appends = False
        self.held: list[IncomingRpc] = []
        self.term: int | None = None
        self.is_strict = False
        self.promises = 0
        self._header = RpcHeader(id, id)
        self._lock = threading.Lock()
        self.transport = InmemTransport(network, id)
        self.transport.serve(self)

    @property
    def is_cooperative(self) -> bool:
        return not (
            self.mute or self.holds_appends or self.is_strict or vars(self).keys() & {"answer", "receive"}
        )

    def receive(self, rpc: IncomingRpc) -> None:
        request = rpc.request
        if isinstance(request, AppendEntriesRequest) and request.entries and not request.term:
            # Whether a leader sends a size probe depends on timing, so it must leave no trace.
            rpc.respond(AppendEntriesResponse(self._header, 0, self.matched, False))
            return
        with self._lock:
            self.requests.append(request)
            if self.mute:
                return
            if self.holds_appends and isinstance(request, AppendEntriesRequest) and request.entries:
                self.held.append(rpc)
                return
        self.answer(rpc)

    def answer(self, rpc: IncomingRpc) -> None:
        request = rpc.request
        term = self.term if self.term is not None else request.term
        if isinstance(request, AppendEntriesRequest):
            success = term == request.term and not (self.is_strict and request.prev_log_entry > self.matched)
            if success and request.entries:
                self.matched = request.entries[-1].index
            promised_ms = self.promises if request.lease else 0
            answer = AppendEntriesResponse(self._header, term, self.matched, success, promised_ms=promised_ms)
            rpc.respond(answer)
        elif isinstance(request, RequestVoteRequest):
            rpc.respond(RequestVoteResponse(self._header, term, self.votes and term == request.term))
        elif isinstance(request, RequestPreVoteRequest):
            rpc.respond(RequestPreVoteResponse(self._header, term, self.votes and term == request.term))

    def let_go(self) -> None:
        """Respond to the held requests and stop holding new ones."""
        with self._lock:
            self.holds_appends = False
            held, self.held = self.held, []
        for rpc in held:
            self.answer(rpc)

    def received(self, kind: type) -> list:
        return [request for request in list(self.requests) if isinstance(request, kind)]

    def received_entries(self) -> list[Log]:
        """Return all entries received so far, in order of arrival."""
        return [log for request in self.received(AppendEntriesRequest) for log in request.entries]

    def sends(self, request: object, to: str = "s1", timeout: float = WAIT_TIMEOUT):
        """Send ``request`` to the server under test and return the response."""
        return self.transport.call(Server(to, to), request, timeout)


class ScriptedCluster:
    """A running server ``s1`` with scripted peers on an in-memory network."""

    def __init__(self, network: InmemNetwork, raft: Raft, fsm: FSM, store: InmemStore, peers) -> None:
        self.network = network
        self.raft = raft
        self.fsm = fsm
        self.store = store
        self.peers: dict[str, ScriptedPeer] = peers

    def __getattr__(self, name: str) -> ScriptedPeer:
        try:
            return self.peers[name]
        except KeyError:
            raise AttributeError(name) from None

    def join(self, id: str) -> str:
        """Start another peer and return its address. Adding an absent server takes an election timeout."""
        self.peers[id] = ScriptedPeer(self.network, id)
        return id

    def become_leader(self) -> None:
        """Make s1 the leader through a transfer from the first peer, without waiting for an election timeout.

        Also wait for its first commit, unless the test has scripted the store or a peer.
        """
        first = next(iter(self.peers.values()))
        first.sends(append_request(self.raft.term + 1, leader=first.id))
        first.sends(TimeoutNowRequest(RpcHeader(first.id, first.id)))
        eventually(lambda: self.raft.leader_id == "s1", "s1 leads")
        if type(self.store) is InmemStore and all(peer.is_cooperative for peer in self.peers.values()):
            eventually(lambda: self.raft.commit_index == self.raft.last_index, "s1 has committed in its term")


@contextmanager
def scripted_cluster(
    peers: Sequence[str] = ("s2", "s3"),
    *,
    store: InmemStore | None = None,
    fsm: FSM | None = None,
    votes: bool = True,
    snapshots: SnapshotStore | None = None,
    bootstrapped: bool = True,
    **settings: object,
):
    """Run ``s1`` with scripted peers, and shut it down on exit."""
    network = InmemNetwork()
    store = InmemStore() if store is None else store
    fsm = RecordingFSM() if fsm is None else fsm
    snapshots = DiscardSnapshotStore() if snapshots is None else snapshots
    # Long timeouts keep a busy machine from triggering elections. Making s1 the leader does not wait for
    # them.
    defaults = dict(heartbeat_timeout=5.0, election_timeout=5.0, leader_lease_timeout=5.0)
    config = Config(local_id="s1", **{**defaults, **settings})
    transport = InmemTransport(network, "s1")
    if bootstrapped and not store.last_index():
        bootstrap_cluster(config, store, store, snapshots, transport, voters("s1", *peers))
    scripted = {name: ScriptedPeer(network, name) for name in peers}
    for peer in scripted.values():
        peer.votes = votes
    with ExitStack() as stack:
        raft = Raft(config, fsm, store, store, snapshots, transport)
        stack.callback(lambda: raft.shutdown(timeout=5).exception(WAIT_TIMEOUT))
        raft.start()
        yield ScriptedCluster(network, raft, fsm, store, scripted)
