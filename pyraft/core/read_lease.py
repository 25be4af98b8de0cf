"""Reads that ask nobody: while a majority has promised to elect nobody else, this leader is the only one.

On whatever thread asks; nothing here blocks.  The main thread and the heartbeats' threads change what is looked at, so
the order of the looks counts: the clock is read after the question came, and at that instant this server was the only
leader; what is acknowledged later need not be in the answer.

Source: dissertation §6.4.1.

Promises to elect nobody else (rules/leases.py), as the handlers of requests and the candidate use them.

A server gives them where ``Config.lease_reads`` is on and its leader asks; it keeps them wherever it has given one,
whoever asks for a vote: also one whom somebody told to stand, and itself.  Without either nothing here does anything.
"""

from __future__ import annotations

from dataclasses import replace

from ..messages import ASKS_FOR_LEASE, GIVES_LEASE_BACK, AppendEntriesRequest
from .context import NodeContext
from .rules.election import Ballot
from .rules.read_lease import lease_ends
from .state.leadership import Leadership


def index_by_lease(node: NodeContext) -> int | None:
    """The read index if this server leads for certain and its FSM is there; None: ask the others."""
    leadership = node.leadership
    if leadership is None or not node.config.lease_reads:
        return None
    # Before the index is taken: the one that a new leader begins with may lack acknowledged writes, and its first
    # commit may come at any moment.
    was_readable = leadership.is_readable
    commit = leadership.commit_index
    if node.fsm.applied_index < commit or not has_lease(node, leadership):
        return None
    # Last: a restore may begin meanwhile, and the FSM may still be busy with one that was given up.
    return commit if was_readable and leadership.is_readable and not node.fsm.is_on_trial else None


def leads_by_lease(node: NodeContext) -> bool:
    """Whether this server leads for certain; if not, the others have to say it."""
    leadership = node.leadership
    return leadership is not None and has_lease(node, leadership)


def has_lease(node: NodeContext, leadership: Leadership) -> bool:
    """Whether nobody else can have been elected by now."""
    if not node.config.lease_reads:
        return False
    now = node.runtime.through_sleep()
    configurations = node.state.configurations
    counted_by, until = leadership.lease
    if counted_by is not configurations or now >= until:
        sessions = leadership.sessions
        promises = {id: session.promised_until for id, session in sessions.items() if session.alive}
        until = lease_ends(configurations, node.id, promises)
        leadership.lease = (configurations, until)
        if now >= until:
            return False
    # Last: before this server helps another one into office, or changes who votes, it says so here.
    return leadership.alive and not leadership.is_lease_over and node.state.configurations is configurations


def promise_for(node: NodeContext, request: AppendEntriesRequest) -> int:
    """For how many milliseconds this server elects nobody but the leader whose heartbeat it answers.  Any thread."""
    promise = node.promise
    if promise is None:
        return 0
    if request.lease == GIVES_LEASE_BACK:
        promise.give_back(request.term)
    if request.lease != ASKS_FOR_LEASE or not node.config.lease_reads:
        return 0
    leader = request.header.id or request.header.addr
    # Not state.last_contact: another thread may put an instant there that is before the leader asked.
    now = node.runtime.now()
    return int(1000 * promise.give(leader, request.term, now, node.config.heartbeat_timeout))


def remember_promises(node: NodeContext) -> None:
    """Before the first promise: let the disk know how long one may last, so that a restart keeps it.  Main thread.

    Where the setting is off again, forget that once the last one is over: older versions cannot read it.

    Raises:
        StorageError: that is not durable; this server must stop.
    """
    ballot, config = node.state.ballot, node.config
    if config.lease_reads:
        if ballot.bound_for < config.heartbeat_timeout:
            node.state.save_ballot(replace(ballot, bound_for=config.heartbeat_timeout))
    elif ballot.bound_for and node.promise is not None and node.promise.until <= node.runtime.now():
        node.state.save_ballot(replace(ballot, bound_for=0.0))


def is_free_to_elect(node: NodeContext, candidate: str) -> bool:
    """Whether no promise stands against ``candidate``.  Main thread."""
    if node.promise is None:
        return True
    if node.leadership is not None:  # a leader counts its own vote as promised
        return node.leadership.is_lease_over or not node.config.lease_reads
    return not node.promise.binds(candidate)


def begin_electing(node: NodeContext, candidate: str) -> bool:
    """As ``is_free_to_elect``; if so, no promise is given until ``end_electing``."""
    if node.promise is None:
        return True
    return is_free_to_elect(node, candidate) and node.promise.begin_electing(candidate)


def end_electing(node: NodeContext) -> None:
    """The ballot is on the disk, or nothing came of it."""
    if node.promise is not None:
        node.promise.end_electing()


def without_promise(node: NodeContext, ballot: Ballot) -> Ballot:
    """``ballot`` of a server that is free: what it promised before is over, only later promises are to come."""
    bound_for = node.config.heartbeat_timeout if node.config.lease_reads else 0.0
    return ballot if ballot.bound_for == bound_for else replace(ballot, bound_for=bound_for)
