"""The digest of ``Sessions``: a hash of the session table and of the digest of the *inner* (wrapped) state machine.

Members of different releases compare it in a verification, so the hashed records must never change.
"""

from collections.abc import Callable, Iterator
from operator import itemgetter
from typing import Any

import msgpack

from .._encoding.codec import ERROR_DETAILS, pack
from .._encoding.digests import DigestWithAttributes, hash_records, with_attributes
from .._encoding.outcomes import comparable_answer
from .._retries.session_table import SessionTable
from ..domain.outcomes import comparable_typed
from ..domain.values import TypeTable

_NO_TYPES = TypeTable("")  # Knows no model, so it leaves out every field as unknown.
_ERROR_PREFIX = b"\x94\x01"  # [1, kind, text, value]
_DETAILS_PREFIX = b"\x94" + pack(ERROR_DETAILS)  # The start of a value that describes an exception.


class _SessionsDigest(DigestWithAttributes):
    """The digest of a ``Sessions``.

    Attributes:
        inner: The digest of the state without the sessions, for the comparison of a replay.
        without_results: The digest without the results that the sessions retain, which a release may reword.
        without_sessions: ``inner`` if the ``Sessions`` has no state of its own yet, and otherwise None. It equals
            the digest of a member without the wrapper, for state verification.
    """

    inner: bytes
    without_results: bytes
    without_sessions: bytes | None


def capture_sessions(
    table: SessionTable, inner: Callable[[], bytes], has_models: bool = False
) -> Callable[[], bytes]:
    """Copy ``table``, and return a function that hashes it together with the inner state machine's digest."""
    header = ["sessions", table.version, table.max_sessions, table.without_client, len(table.open)]
    header += [table.manifests] if table.manifests else []
    sessions = table.capture()
    miscounted = {id: session.miscounted_bytes() for id, session in table.open.items() if session.next}
    is_pristine = table.is_pristine()

    def records(inner_digest: bytes, has_results: bool) -> Iterator[Any]:
        yield header
        for id, ttl, next, results in sorted(sessions, key=itemgetter(0)):
            yield [id, float(ttl), next, miscounted.get(id, 0), len(results)]
            if has_results:
                yield from (_comparable(result, has_models) for result in results)
        yield inner_digest

    def compute() -> bytes:
        inner_digest = inner()
        digest = _SessionsDigest(hash_records(records(inner_digest, has_results=True)))
        digest.without_results = hash_records(records(inner_digest, has_results=False))
        digest.inner, digest.without_sessions = inner_digest, inner_digest if is_pristine else None
        digest.attributes = getattr(inner_digest, "attributes", None)
        return digest

    return compute


def capture_both(inner: Callable[[], bytes], store: Callable[[], bytes]) -> Callable[[], bytes]:
    """Return a function that combines the digests of a state machine and of the ``Store`` beside it."""

    def compute() -> bytes:
        own = inner()
        return with_attributes(
            hash_records(["side store", bytes(own), store()]), getattr(own, "attributes", None)
        )

    return compute


def _comparable(result: bytes, has_models: bool) -> Any:
    """Remove from a stored result what may differ between correct members.

    That is the order of a dict's keys, which can depend on the hash seed, and the message of an error, which
    can depend on the Python version or contain an address. If the class has dataclasses or models (``has_models``),
    it is also their fields, which depend on the release that ran the command. The comparison of outcomes covers them.
    """
    if not result.startswith(_ERROR_PREFIX):
        return comparable_typed(_NO_TYPES, result) if has_models else comparable_answer(result)
    fields = msgpack.Unpacker()
    fields.feed(result[len(_ERROR_PREFIX) :])
    kind = fields.unpack()
    fields.skip()
    value = result[len(_ERROR_PREFIX) + fields.tell() :]
    # The arguments of an exception usually contain its message.
    return [kind, pack(None) if value.startswith(_DETAILS_PREFIX) else value]
