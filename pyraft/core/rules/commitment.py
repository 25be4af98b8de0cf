"""Rules for advancing the commit index on the leader and on followers."""

from collections.abc import Collection


def leader_commit_index(current: int, matched: Collection[int], first_of_term: int) -> int:
    """Return the leader's new commit index, which is never less than ``current``.

    Source: Raft paper, Figure 2 (Rules for Servers, Leaders, last rule) and §5.4.2.

    Args:
        current: The current commit index.
        matched: For each voter, the highest index known to be durable on it. Includes the leader if it is a
            voter.
        first_of_term: The index of the first entry that this leader appended (its no-op).
    """
    if not matched:
        return current
    on_a_majority = sorted(matched)[(len(matched) - 1) // 2]
    # Never commit an entry from an earlier term by counting replicas: a later leader can still overwrite it
    # even though a majority stores it (Figure 8). Such entries commit indirectly, when an entry of the
    # current term does.
    if on_a_majority < first_of_term:
        return current
    return max(current, on_a_majority)


def follower_commit_index(current: int, leader_commit: int, last_verified: int) -> int:
    """Return a follower's new commit index after it accepts an AppendEntries request.

    Source: Raft paper, Figure 2 (AppendEntries RPC, receiver step 5).

    Args:
        current: The current commit index.
        leader_commit: The leader's commit index, from the request.
        last_verified: The highest index at which *this request* shows that the two logs match. Beyond it, the
            follower's log may contain stale entries from an earlier leader, which must not be applied.
    """
    return max(current, min(leader_commit, last_verified))
