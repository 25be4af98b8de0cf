"""Two facts that are stored in the low bits of a session's TTL: a random tag, and whether a restore has closed it.

A restore *closes* the client sessions of its backup: they accept no more commands, but stay open for one more TTL.
Released logs and snapshots contain this format. Do not extend it: new data gets a named field.
"""

import struct
from math import inf, nextafter
lazy import random

_CLOSED_BITS = 0xFFFFF
"""A TTL with all of these bits set marks a closed session. Setting them raises the TTL by less than 1e-9 of it."""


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
    """Return a slightly greater TTL for a session that a restore closes, so that its client's tag no longer matches.

    Args:
        is_marked: Whether to set ``_CLOSED_BITS``. With a ``Store`` beside the state machine, ``Sessions`` ends a
            session that has no client as soon as it owns nothing in that store, unless the session has this mark.
    """
    bits = _to_bits(nextafter(ttl, inf)) | (_CLOSED_BITS if is_marked else 0)
    return float(struct.unpack(">d", bits.to_bytes(8))[0])


def is_closed(ttl: float) -> bool:
    """Return whether ``ttl`` has the mark. If a key's TTL has it by chance, its session merely stays until expiry."""
    return _to_bits(ttl) & _CLOSED_BITS == _CLOSED_BITS


def _to_bits(ttl: float) -> int:
    return int.from_bytes(struct.pack(">d", ttl))
