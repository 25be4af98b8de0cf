"""Rules for computing the leader's read lease from the voters' lease grants.

With a lease grant, a voter guarantees that it will not help elect a different leader for a given number of
seconds. The voter measures that time on its own clock from when it receives the request. The leader measures
it on its own clock from when it sent the request, which is earlier, and uses only a fraction of it to allow
for clock drift.

Source: dissertation §6.4.1.
"""

from collections.abc import Mapping
from math import inf

from .membership import Configurations
from .timing import quorum_contact

CLOCK_DRIFT_FACTOR = 0.8
"""The fraction of a grant that the leader relies on.

``adjtimex`` can slew each clock by 10% in either direction, so the worst rate ratio is 0.9 / 1.1 = 0.82.
"""


def lease_seconds(granted: float, limit: float) -> float:
    """Return how many seconds the leader may rely on a grant, measured from when it sent the request.

    Args:
        granted: The duration of the grant in seconds.
        limit: The longest lease, which is ``leader_lease_timeout``.
    """
    return min(granted * CLOCK_DRIFT_FACTOR, limit)


def read_lease_expiry(configurations: Configurations, leader: str, grants: Mapping[str, float]) -> float:
    """Return the time until which no other leader can be elected, or ``-inf`` if there is no lease.

    Any new leader needs a quorum of votes, and that quorum intersects the quorum that granted the lease,
    provided that the candidate's configuration differs from the leader's by at most one voter. While a
    configuration change is uncommitted, or if the leader is not a voter, there is no lease and reads must be
    confirmed by a quorum.

    Args:
        grants: The expiry time of each voter's grant, by server ID.
    """
    voters = configurations.latest.voters
    if configurations.latest_index != configurations.committed_index:
        return -inf
    if all(voter.id != leader for voter in voters):
        return -inf
    return quorum_contact([inf if voter.id == leader else grants.get(voter.id, -inf) for voter in voters])
