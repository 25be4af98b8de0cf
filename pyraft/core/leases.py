"""Reads that ask nobody: while a majority has promised to elect nobody else, this leader is the only one.

On whatever thread asks; nothing here blocks.  The main thread and the heartbeats' threads change what is looked at, so
the order of the looks counts: the clock is read after the question came, and at that instant this server was the only
leader; what is acknowledged later need not be in the answer.

Source: dissertation §6.4.1.
"""

from __future__ import annotations

from .context import NodeContext
from .rules.leases import lease_ends
from .shared.leadership import Leadership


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
