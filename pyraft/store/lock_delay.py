"""Keep locks and queue items held after a restore, for as long as an earlier holder may rely on them.

A holder relies on its grant for up to one session ttl without contacting the cluster. The leader therefore
moves every grant, from the backup and from the state that the backup replaces, to a placeholder session with
that ttl. No client can keep a placeholder alive, so it expires like any other session and frees its grants.

The result is an ordinary snapshot. The delay therefore survives restarts and leader changes, and members
that run an older version enforce it too.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count

from .semaphores import Captured
from .session_table import Session, SessionTable

_FIRST_PLACEHOLDER = 1 << 62
"""Other session ids are log indexes, which stay below this value."""
_IDS_PER_RESTORE = 1 << 20


def delay_grants(
    restored: list[Captured],
    table: SessionTable,
    replaced: list[Captured],
    replaced_ttls: Mapping[int, float],
    index: int,
) -> list[Captured]:
    """Return the locks and queues after a restore: no waiters, and every grant held by a placeholder session.

    Args:
        restored: The locks and queues in the backup.
        table: The sessions in the backup. The placeholders are added to it.
        replaced: The locks and queues before the restore.
        replaced_ttls: The ttl of each session before the restore.
        index: The log index of the restored state.
    """
    delays: dict[str, float] = {}
    restored_ttls = {id: session.ttl for id, session in table.open.items()}
    for shelves, ttls in (restored, restored_ttls), (replaced, replaced_ttls):
        for shelf in shelves:
            # Waiters count too: a release that was in flight may have served one on another member.
            longest = max((ttls.get(id, 0.0) for id in shelf.sessions()), default=0.0) if shelf.lent else 0.0
            delays[shelf.name] = max(delays.get(shelf.name, 0.0), longest)

    # Each restore uses its own ids, so that a delayed expiry of an earlier placeholder cannot end a new one.
    first = _FIRST_PLACEHOLDER + index * _IDS_PER_RESTORE % _FIRST_PLACEHOLDER
    ids = (id for id in count(first) if id not in table.open)
    placeholders: dict[float, int] = {}
    result = []
    for shelf in _merge(restored, replaced):
        if shelf.lent:
            delay = delays[shelf.name]
            if delay not in placeholders:
                placeholders[delay] = next(ids)
                table.add(placeholders[delay], Session(delay, 0))
            result.append(shelf.held_by(placeholders[delay]))
        elif shelf.free:  # a queue with items has no waiters
            result.append(shelf)
    return result


def _merge(restored: list[Captured], replaced: list[Captured]) -> list[Captured]:
    """Add the grants of the replaced state to the backup. Queue items always come from the backup."""
    merged = {shelf.name: shelf for shelf in restored}
    for shelf in replaced:
        in_backup = merged.get(shelf.name)
        if in_backup is None or in_backup.slots or not (in_backup.free or in_backup.lent):
            if shelf.slots:
                merged[shelf.name] = shelf
        elif not shelf.slots:
            merged[shelf.name] = in_backup.with_grants_of(shelf)
    return list(merged.values())
