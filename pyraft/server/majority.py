"""Remove or demote a member on behalf of an HTTP request."""

from __future__ import annotations

from ..core.rules.reconfiguration import Change, MembershipChange
from ..futures import IndexFuture
from ..raft import Raft

# Clients retry a rejected change until their timeout expires, so the last attempt has almost no time left.  If the
# leader waited for a voter that is known to be down, that attempt would end with an unknown outcome: hence fail_fast.


def remove(raft: Raft, id: str) -> IndexFuture[None]:
    """Remove a member like ``Raft.remove_server``, without waiting for voters that are known to be down."""
    return raft._change(MembershipChange(Change.REMOVE_SERVER, id, fail_fast=True), None)


def demote(raft: Raft, id: str, address: str = "") -> IndexFuture[None]:
    """Demote a voter like ``Raft.demote_voter``, without waiting for voters that are known to be down.

    A new ``address`` is set in the same log entry, so a rejected request changes nothing.
    """
    return raft._change(MembershipChange(Change.DEMOTE_VOTER, id, address, fail_fast=True), None)
