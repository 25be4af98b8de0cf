"""The identity and the closed state of a session, which are stored in the low bits of its TTL.

Released logs and snapshots contain this format. Do not extend it: new data gets a named field.
"""

import struct
from math import inf, nextafter
lazy import random

_CLOSED_BITS = 0xFFFFF
"""The low bits of the TTL of a session that a restore has closed beside a store. They add less than 1e-9 of it."""


def unique_ttl(ttl: float, rng: random.Random) -> float:
    """Return ``ttl`` with a random relative change of less than 1e-7, so that it also identifies the session.

    Session ids are log indexes, so they repeat in a cluster that was recreated at the same addresses or that
    lost the end of its log in a recovery. In such a cluster, a client must not mistake another client's
    session for its own. The ttl serves as the tag because every version stores it with the session, in the
    log and in snapshots. A short ttl is increased and a long one decreased, so that the result stays in the
    valid range.
    """
    return ttl + (1 if ttl < 1 else -1) * ttl * rng.random() * 1e-7


def closed_ttl(ttl: float, is_marked: bool) -> float:
    """Return a slightly greater TTL, by which the session's client no longer recognizes its session.

    Args:
        is_marked: Whether ``is_closed`` must recognize the result, also after a snapshot.
    """
    bits = _to_bits(nextafter(ttl, inf)) | (_CLOSED_BITS if is_marked else 0)
    return float(struct.unpack(">d", bits.to_bytes(8))[0])


def is_closed(ttl: float) -> bool:
    """Return whether a restore has closed the session. A key's session that matches by chance merely expires."""
    return _to_bits(ttl) & _CLOSED_BITS == _CLOSED_BITS


def _to_bits(ttl: float) -> int:
    return int.from_bytes(struct.pack(">d", ttl))
