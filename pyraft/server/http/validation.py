"""Reject the parts of a request that its route would not act on.

Ignoring them would produce a wrong result without an error: with ``?tll=60`` a key would never expire, and
with ``?expect=5`` it would be overwritten unconditionally.
"""

from collections.abc import Sequence
from difflib import get_close_matches

from .messages import HttpError, Request

_COMMON_PARAMETERS = ("timeout", "receipt")
_CACHE_BUSTER = "_"
"""The parameter that JavaScript libraries add to bypass caches. Responses are never cached, so it is ignored."""
_MAX_TIMEOUT = 86_400.0
"""The largest ``timeout`` in seconds on a route that ignores it. Routes that use it have lower limits."""
_CONDITION_PARAMETERS = ("expect", "cas", "previndex", "prevexist", "prevvalue", "revision")
"""The names that the CLI, Consul and etcd use for compare-and-set. The error for these suggests If-Match."""
EMPTY_BODIES = (b"", b"{}", b"null")
"""The bodies that count as empty. Some HTTP libraries send empty JSON with every POST."""

_NO_DATES = "keys have no modification time. Use If-Match with the key's ETag"
_NO_CONDITIONS = "only GET, PUT and DELETE of a key can be conditional"
_NO_OVERRIDE = "send the request with the intended method"
_UNSUPPORTED = {
    b"if-match": _NO_CONDITIONS,
    b"if-unmodified-since": _NO_DATES,
    b"if": "use If-Match with the key's ETag",
    b"content-range": "a value can only be replaced as a whole",
    b"x-http-method": _NO_OVERRIDE,
    b"x-http-method-override": _NO_OVERRIDE,
    b"x-method-override": _NO_OVERRIDE,
}
"""The headers that are rejected on reads and writes, each with its advice."""
_UNSUPPORTED_ON_WRITES = {
    **_UNSUPPORTED,
    # On a read, the next four headers only save bandwidth, so ignoring them still gives a correct response.
    b"if-none-match": _NO_CONDITIONS,
    b"if-modified-since": _NO_DATES,
    b"if-range": "a value can only be replaced as a whole",
    b"range": "a value can only be replaced as a whole",
    b"idempotency-key": "use a session or If-Match to make a retry safe",
}
_CHECKED_HEADERS = frozenset((*_UNSUPPORTED_ON_WRITES, b"content-encoding", b"transfer-encoding"))


def needs_checks(request: Request, has_body: bool) -> bool:
    """Return whether a request has anything that this module could reject, on a route with or without a body."""
    if request.query or not _CHECKED_HEADERS.isdisjoint(request.headers):
        return True
    return not has_body and b"content-length" in request.headers


def check_parameters(request: Request, parameters: Sequence[str]) -> None:
    """Raise ``HttpError`` unless the query has only ``parameters`` and those that every route accepts."""
    if not request.query:
        return
    for name in request.query:
        if name == _CACHE_BUSTER and request.method in ("GET", "HEAD"):
            continue
        if name not in parameters and name not in _COMMON_PARAMETERS:
            raise _unknown_parameter(name, [*parameters, *_COMMON_PARAMETERS])
    request.seconds("timeout", 0.0, _MAX_TIMEOUT)
    receipt = request.query.get("receipt")
    if receipt is not None and (not 16 <= len(receipt) <= 64 or receipt.strip("0123456789abcdef")):
        raise HttpError(400, f"receipt must be 16 to 64 lowercase hexadecimal digits, got {receipt!r:.80}")


def _unknown_parameter(name: str, accepted: list[str]) -> HttpError:
    advice = f"this route accepts {', '.join(accepted)}"
    if name.lower() in _CONDITION_PARAMETERS:
        advice += ". To write or delete a key conditionally, use the If-Match or If-None-Match header"
    elif suggestions := get_close_matches(name[:80].lower(), accepted, 1):
        advice = f"did you mean {suggestions[0]!r}?"
    return HttpError(400, f"unknown parameter {name!r:.80}: {advice}")


def check_headers(request: Request, *, is_conditional: bool) -> None:
    """Raise ``HttpError`` if a header changes the meaning of the request in a way that is not supported.

    Args:
        is_conditional: Whether the route evaluates ``If-Match`` and ``If-None-Match``.
    """
    if _CHECKED_HEADERS.isdisjoint(request.headers):
        return
    unsupported = _UNSUPPORTED if request.method in ("GET", "HEAD") else _UNSUPPORTED_ON_WRITES
    for name in request.headers:
        if name in unsupported and not (is_conditional and name in (b"if-match", b"if-none-match")):
            raise HttpError(
                400, f"the {name.decode().title()} header is not supported here: {unsupported[name]}"
            )
    for header, plain in (("content-encoding", "identity"), ("transfer-encoding", "chunked")):
        coding = request.header(header)
        if coding and coding.strip().lower() != plain:
            raise HttpError(
                400, f"{header.title()} {coding!r:.80} is not supported: send the body without compression"
            )


async def check_no_body(request: Request) -> None:
    if request.headers.get(b"content-length", b"0") == b"0" and b"transfer-encoding" not in request.headers:
        return
    if (await request.body()).strip() not in EMPTY_BODIES:
        raise HttpError(400, "this route takes no request body: pass options in the query")
