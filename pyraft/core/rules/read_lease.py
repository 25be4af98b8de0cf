"""How long a leader is the only one, by what voters promised it.  Pure: instants are arguments.

A promise says: for so many seconds from now on I elect nobody but you.  The voter counts from when the question came,
by its clock; the leader from when it sent it, by its own, and uses a part of that time only.

Source: dissertation §6.4.1.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from .membership import Configurations
from .timing import majority_contact

SLOWEST_CLOCK = 0.8
"""Of a promised time so much counts: clocks may be steered by a tenth either way (adjtimex), and 0.9 / 1.1 is 0.82."""


def lease_seconds(promised: float, longest: float) -> float:
    """For how long a promise of ``promised`` seconds counts, from when it was asked for.

    Args:
        longest: after so many seconds without an answer the leader steps down anyway.
    """
    return min(promised * SLOWEST_CLOCK, longest)


def lease_ends(configurations: Configurations, leader: str, promises: Mapping[str, float]) -> float:
    """The instant until which nobody but ``leader`` can have been elected; -inf: there is no telling.

    A later leader needs the vote of somebody who is in every majority's way, so promises of a majority of the voters
    do, where the candidates go by the same voters, or by ones that differ in a single server.  While a change of
    members is not committed, or the leader has no vote itself, the voters are asked instead.

    Args:
        promises: by the voters' ids, the instants until which what each promised counts.
    """
    voters = configurations.latest.voters
    if configurations.latest_index != configurations.committed_index:
        return -inf
    if all(voter.id != leader for voter in voters):
        return -inf
    return majority_contact([inf if voter.id == leader else promises.get(voter.id, -inf) for voter in voters])
