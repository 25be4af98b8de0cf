"""The comparison of command outcomes between members, which travels on heartbeats.

A *digest* here is a checksum of the outcomes of a range of entries, and a *scheme* is a member's encoding of outcomes.
A member's *extent* is the part of the log for which it has digests. For old entries, it has them only per ``BLOCK``.

1. ``PeerComparison``, on the leader, asks a peer for the digest of the entries that both have applied. A request lists
   *bounds*, and each two consecutive bounds are a range ``(after, last]``.
2. If the digest differs from its own, the leader narrows the range down over the next heartbeats and opens a
   ``Dispute``.
3. Heartbeats carry the disputes to every member, whose ``OutcomeCheck`` responds with its digest of those ranges.

Each member reports its own digests and stores the disputes, so a report survives restarts and leader
changes, and ends when the member has been rebuilt or its state is verified. See docs/design/divergence.md.

The leader does not remember how far it has compared, so a peer that restarts and replays its log is compared again.
Entries outside either extent are *skipped*. Suppose that A has restarted from a snapshot at index 100, and B then
applies entries 91 to 120. Only (100, 120] can be compared, so B notes A as ``uncompared`` (``note_skipped``).

The responses also show whether a peer is fit to vote or lead. ``PeerComparison`` keeps two fields of the peer's
``PeerReplication`` for leader/availability.py. A peer is fit only if the first field has reached the second:

- ``checked_index``: The peer has applied the log up to here, and no difference is known. It is -1 until that is shown,
  and infinity for a peer that is presumed fit: a Go server, or a voter whose first heartbeat has not ended yet.
- ``required_index``: It rises with the leader's own applied index, ``_MAX_LAG_TIMEOUTS`` election timeouts later.
"""

import json
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import replace
from itertools import pairwise
from math import inf
from struct import Struct, pack, unpack_from
from struct import error as StructError

from ...status import Divergence
from ..apply.record.outcomes import BLOCK, EXCEPTIONS, Extent
from ..rules.disputes import Dispute, assign_majorities, involves
from ..services import NodeServices
from ..state.events import DisputesChanged
from ..state.leadership import PeerReplication

_FORMAT = 1
"""The first byte of a request or response. Any other format is ignored."""
_REFUSING_FORMAT = 2
"""The first byte of the same response from a server that refuses calls, because its state is wrong."""
_REQUEST = Struct(">BBB")
"""The format, the scheme and the number of range boundaries. The boundaries and the disputes follow."""
_RESPONSE = Struct(">BBQQQ")
"""The format and the ``Extent``. The digests of the ranges and then of the disputes follow, with -1 for none."""
_FAN_OUT = 32
"""The most parts into which one heartbeat divides a range. BLOCK must be a power of it."""
_MAX_LAG_TIMEOUTS = 3
"""The election timeouts by which a peer's state machine may trail the leader's, including two comparisons."""

Disputes = tuple[Dispute, ...]  # A dispute is identified by its range, ``dispute[:2]``.


class OutcomeCheck:
    """One server's disputes. Thread-safe, unless a method says otherwise.

    Attributes:
        uncompared: The members whose comparison has skipped commands that this server has applied. The states must
            be compared instead; see divergence/missed_entries.py, which empties this set.
    """

    def __init__(self, node: NodeServices) -> None:
        self._node = node
        self._lock = node.runtime.lock()
        self._published: Disputes = ()  # written only by the main thread
        self.disputes: Disputes = ()
        self.uncompared: set[str] = set()

    def load(self) -> None:
        """Report the stored disputes again. Call this before the server's threads start."""
        node = self._node
        try:
            stored = _decode(node.state.load_disputes())
        except ValueError as error:
            node.log.warning("ignoring the stored divergence reports: %s", error)
            return
        # The entries after the snapshot are applied again, possibly with other outcomes.
        start = node.fsm.applied.outcomes.start
        kept = [d if d.first <= start else d.with_digest(node.id, None) for d in stored]
        self.disputes = tuple(assign_majorities(kept, node.state.configuration)) if kept else ()
        if stored:
            self._published = stored
            node.inbox.put(DisputesChanged(self.disputes))

    def respond(self, leader: str, request: bytes) -> bytes:
        """Adopt the leader's disputes, and return the response to its request, or nothing if that is unreadable."""
        history = self._node.fsm.applied.outcomes
        try:
            version, scheme, count = _REQUEST.unpack_from(request)
            if version != _FORMAT:
                return b""
            bounds = unpack_from(f">{count}Q", request, _REQUEST.size)
            disputes = _decode(request[_REQUEST.size + 8 * count :])
        except StructError, ValueError:
            return b""
        digests = [history.digest(after, last) for after, last in pairwise(bounds)]
        if digests and None not in digests and scheme == history.scheme:
            self.note_skipped(leader, history.compared, bounds[0])
            history.mark_compared(bounds[-1])
        if disputes or self.disputes:
            with self._lock:
                # Replace the leader's record of this server, which may predate its rebuild.
                disputes = self._with_own_digests(disputes, is_comparable=scheme == history.scheme)
                self.disputes = disputes
            digests += [dispute.digests.get(self._node.id) for dispute in disputes]
        self.announce(disputes)
        values = [-1 if digest is None else digest for digest in digests]
        version = _REFUSING_FORMAT if self._node.fsm.refusal.is_active else _FORMAT
        return _RESPONSE.pack(version, *history.extent()) + pack(f">{len(values)}q", *values)

    def outvoted(self) -> tuple[int, int, int] | None:
        """Return the first range in which a majority has other outcomes than this server, and their digest."""
        for dispute in self._with_own_digests(self.disputes):
            if dispute.agreed is not None and self._node.id in dispute.members:
                return dispute.first, dispute.last, dispute.agreed
        return None

    def note_skipped(self, member: str, after: int, last: int) -> None:
        """Add ``member`` to ``uncompared`` if the skipped entries ``(after, last]`` may include commands."""
        fsm = self._node.fsm
        history = fsm.applied.outcomes
        after = max(after, history.start, fsm.replay.end)  # replay.py checks the replayed entries.
        # A range without commands has the digest 0. The scheme EXCEPTIONS also gives 0 for commands that raise nothing.
        may_have_commands = after < last and (
            history.scheme == EXCEPTIONS or history.digest(after, last) != 0
        )
        if may_have_commands and fsm.capabilities.has_stable_digest:  # pyraft defines the state's hash.
            self.uncompared.add(member)

    def update(self, change: Callable[[Disputes], Iterable[Dispute]]) -> Disputes:
        """Apply ``change`` to the disputes, find their majorities again and return them. For the leader."""
        with self._lock:
            disputes = self._with_own_digests(change(self.disputes))
            self.disputes = tuple(assign_majorities(disputes, self._node.state.configuration))
            return self.disputes

    def settle(self, index: int, equal: Collection[str]) -> None:
        """Withdraw this server from the disputes up to ``index``, if a verification has confirmed its state there.

        Args:
            equal: The members with the same state. They must include a witness, which no dispute names. For a dispute
                without a majority, they must instead include every member that it names.
        """
        id, disputes = self._node.id, self.disputes
        has_witness = any(not involves(disputes, [member]) for member in equal)
        own = [d for d in disputes if id in d.members and d.last <= index]
        if (
            own
            and id in equal
            and all(set(d.members) <= set(equal) if d.agreed is None else has_witness for d in own)
        ):
            self._node.fsm.applied.outcomes.mark_settled(index)

    def _with_own_digests(self, disputes: Iterable[Dispute], is_comparable: bool = True) -> Disputes:
        id = self._node.id
        return tuple(d.with_digest(id, self._own_digest(d) if is_comparable else None) for d in disputes)

    def _own_digest(self, dispute: Dispute) -> int | None:
        """Return this server's digest of the disputed range, or None if it has no part in the dispute."""
        history = self._node.fsm.applied.outcomes
        if history.is_installed and history.start >= dispute.first:
            return None  # The snapshot has replaced whatever these entries did here.
        if history.settled >= dispute.last:
            return None  # ``settle`` has withdrawn this server.
        digest = history.digest(dispute.first - 1, dispute.last)
        if digest is not None:
            return digest
        # The history no longer covers these entries, but the state still has their effect, so keep the earlier digest.
        return next((d.digests.get(self._node.id) for d in self.disputes if d[:2] == dispute[:2]), None)

    def announce(self, disputes: Disputes) -> None:
        """Have the main thread call ``publish``, if ``disputes`` has not been published yet."""
        if disputes != self._published:
            self._node.inbox.put(DisputesChanged(disputes))

    def publish(self, disputes: Disputes) -> None:
        """Store the disputes and report them. Main thread only.

        Raises:
            StorageError: If the stable store fails. The server must stop.
        """
        node = self._node
        if disputes != self._published:
            node.state.save_disputes(_encode(disputes) or b"[]")
            self._published = disputes
        reports = [
            Divergence("results", d.members, d.agreed is not None, d.first, d.last)
            for d in disputes
            if d.members and (d.is_due or d.agreed is not None)
        ]
        node.divergences.retain("results", {id for report in reports for id in report.members})
        # A report replaces earlier ones about the same members. Reports with a majority take precedence.
        reported: set[str] = set()
        for report in sorted(reports, key=lambda report: not report.has_majority):
            members = tuple(id for id in report.members if id not in reported)
            if len(members) > (0 if report.has_majority else 1):  # A tie needs two members that disagree.
                reported.update(members)
                node.divergences.report(replace(report, members=members))


class PeerComparison:
    """The leader's comparison with one peer. Runs on that peer's heartbeat thread."""

    def __init__(self, node: NodeServices, check: OutcomeCheck, replication: PeerReplication) -> None:
        self._node = node
        self._check = check
        self._replication = replication
        self._extent: Extent | None = None  # from the peer's latest response
        self._suspect: tuple[int, int] | None = None  # the range that is being narrowed down
        self._bounds: Sequence[int] = ()  # the bounds in the request in flight
        self._sent: Disputes = ()  # the disputes in that request
        self._sent_since = -inf  # since when the requests have carried these disputes
        self._next_at = -inf  # when the next routine comparison is due
        self._checked_if_equal = -1  # ``checked_index`` if the request in flight finds no difference
        self._own_progress: deque[tuple[float, int]] = deque()  # recent times and applied indexes
        # A new leader sets up its peers at once, and becomes readable only after it has committed an entry of its term.
        is_added_later = replication.leadership.is_readable
        # The last index from earlier terms, up to which the first comparison checks for skipped entries. It is 0 for a
        # peer that is added later, because such a peer cannot have applied those entries before this server did.
        self._inherited = 0 if is_added_later else node.state.log.last.index
        # Whether this server had compared any outcomes before it began to replicate to the peer.
        self._has_compared = bool(node.fsm.applied.outcomes.compared)

    def request(self, now: float) -> bytes:
        """Return the request for the next heartbeat, or nothing if none is due."""
        # Until ``awaited_until``, the main thread waits for this peer, as before a promotion, so every heartbeat asks.
        is_due = now >= self._next_at or now < self._replication.awaited_until
        if not is_due and self._suspect is None and not self._check.disputes:
            return b""
        self._raise_required_index(now)
        self._checked_if_equal = -1
        if self._extent is not None and self._suspect is None:
            self._checked_if_equal = min(self._extent.end, self._replication.acked_index)
        self._next_at = now + self._node.config.heartbeat_timeout / 4
        disputes = self._review(now) if self._check.disputes else ()
        if disputes != self._sent:
            self._sent, self._sent_since = disputes, now
        # A report that names the leader makes it give way, so the heartbeats must reach the other members first.
        is_sent = now - self._sent_since >= self._node.config.heartbeat_timeout / 2
        if is_sent or not involves(disputes, [self._node.id]):
            self._check.announce(disputes)
        self._bounds = bounds = self._next_bounds(disputes)
        header = _REQUEST.pack(_FORMAT, self._node.fsm.applied.outcomes.scheme, len(bounds))
        return header + pack(f">{len(bounds)}Q", *bounds) + _encode(disputes)

    def finish(self, response: bytes | None) -> None:
        """Process the response to the latest request: None if it failed, empty if the peer does not take part."""
        sent, bounds, replication = self._sent, self._bounds, self._replication
        self._suspect = self._extent = None
        if response is None:
            replication.scheme = 0  # unknown
            if replication.checked_index == inf:  # A silent peer is no longer assumed to be fit.
                replication.checked_index = -1
            return
        ranges = max(len(bounds) - 1, 0)
        is_complete = len(response) == _RESPONSE.size + 8 * (ranges + len(sent))
        replication.is_refusing = is_complete and response[0] == _REFUSING_FORMAT
        if not is_complete or response[0] not in (_FORMAT, _REFUSING_FORMAT):
            replication.scheme = 0
            replication.checked_index = inf  # The peer takes no part, so it is judged by its log alone.
            return
        extent = Extent(*_RESPONSE.unpack_from(response)[1:])
        replication.scheme = extent.scheme
        if extent.scheme != self._node.fsm.applied.outcomes.scheme:  # The digests cannot be compared.
            replication.checked_index = extent.end
            return
        self._extent = extent
        values = unpack_from(f">{ranges + len(sent)}q", response, _RESPONSE.size)
        digests = [None if value < 0 else value for value in values]
        if sent:
            self._record({d[:2]: digest for d, digest in zip(sent, digests[ranges:], strict=True)})
        is_equal = self._compare(extent, bounds, digests[:ranges])
        replication.checked_index = min(self._checked_if_equal, extent.end) if is_equal else -1
        if is_equal and bounds:
            history = self._node.fsm.applied.outcomes
            # If this server had compared nothing before its election, look for skipped entries with every peer. The
            # first peer that agrees may have missed the same entries as this server, so it cannot vouch for them.
            after = history.compared if self._has_compared else 0
            self._check.note_skipped(replication.peer.id, after, min(bounds[0], self._inherited))
            history.compared, self._inherited = max(history.compared, bounds[-1]), 0

    def _raise_required_index(self, now: float) -> None:
        """Raise the index that a fit peer must have applied. It trails the leader's, as every peer does under load."""
        history = self._node.fsm.applied.outcomes
        progress, replication = self._own_progress, self._replication
        progress.append((now, history.end))
        index = history.start
        while now - progress[0][0] > _MAX_LAG_TIMEOUTS * self._node.config.election_timeout:
            index = max(index, progress.popleft()[1])
        replication.required_index = max(replication.required_index, index)

    def _review(self, now: float) -> Disputes:
        """Return the current disputes. Mark those as due that the members have had enough time to answer."""
        is_late = now - self._sent_since > 2 * self._node.config.heartbeat_timeout
        return self._check.update(
            lambda known: [d._replace(is_due=True) if is_late and d in self._sent else d for d in known]
        )

    def _next_bounds(self, disputes: Disputes) -> Sequence[int]:
        peer = self._extent
        # Once either state has diverged, every later entry may differ as a consequence.
        if peer is None or involves(disputes, (self._node.id, self._replication.peer.id)):
            return ()
        if self._suspect is not None:
            return _divide(*self._suspect)
        own = self._node.fsm.applied.outcomes.extent()
        # Beyond the acknowledged index, the peer may have a foreign log.
        after, last = max(own.start, peer.start), min(own.end, peer.end, self._replication.acked_index)
        exact_from = max(own.exact_from, peer.exact_from)
        if after < exact_from:  # Old ranges must begin and end at multiples of BLOCK.
            after += -after % BLOCK
        if last < exact_from:
            last -= last % BLOCK
        return (after, last) if after < last else ()

    def _record(self, digests: dict[tuple[int, int], int | None]) -> None:
        peer = self._replication.peer.id
        self._check.update(
            lambda known: [d.with_digest(peer, digests.get(d[:2], d.digests.get(peer))) for d in known]
        )

    def _compare(self, peer: Extent, bounds: Sequence[int], digests: Sequence[int | None]) -> bool:
        """Return whether all ranges are equal. Narrow down the first that differs, or open a dispute about it."""
        history = self._node.fsm.applied.outcomes
        for (after, last), digest in zip(pairwise(bounds), digests, strict=True):
            own = history.digest(after, last)
            if own is None or digest is None or after < peer.start:
                return False  # A restart, a restore or the passage of time has changed an extent. Start over.
            if own != digest:
                is_exact = after >= max(history.extent().exact_from, peer.exact_from)
                if last - after > (1 if is_exact else BLOCK):
                    self._suspect = (after, last)
                else:
                    self._open(Dispute(after + 1, last, {self._replication.peer.id: digest}))
                    self._replication.differs_at = last  # Keeps a non-member unfit, which no dispute names.
                return False
        return True

    def _open(self, dispute: Dispute) -> None:
        pair = (self._node.id, self._replication.peer.id)
        self._check.update(
            lambda known: (
                known
                if involves(known, pair) or any(d[:2] == dispute[:2] for d in known)
                else (*known, dispute)
            )
        )


def _divide(after: int, last: int) -> list[int]:
    """Return boundaries that divide ``(after, last]`` at the multiples of a power of ``_FAN_OUT``."""
    step = 1
    while step * _FAN_OUT < last - after:
        step *= _FAN_OUT
    return [after, *range(after - after % step + step, last, step), last]


def _encode(disputes: Disputes) -> bytes:
    return json.dumps(disputes, separators=(",", ":")).encode() if disputes else b""


def _decode(data: bytes) -> Disputes:
    """Decode the disputes in a request or in the stable store. Raise ``ValueError`` if they are malformed."""
    if not data:
        return ()
    try:
        return tuple(
            Dispute(
                int(first),
                int(last),
                {id: int(digest) & 0xFFFF_FFFF for id, digest in digests.items()},
                None if agreed is None else int(agreed),
                bool(is_due),
            )
            for first, last, digests, agreed, is_due in json.loads(data)
        )
    except (TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(f"malformed disputes: {error}") from error
