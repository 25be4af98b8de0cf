"""Conditional requests on a key: ``If-Match`` and ``If-None-Match`` (RFC 9110 §13.1).

A key's entity tag is its revision. Revision 0 stands for a key that does not exist.
"""

import re
from typing import NamedTuple

from .messages import HttpError, Request

_TAG = re.compile(r'(W/)?"([^"]*)"|([0-9]{1,19})')
"""An entity tag, or a revision without quotes."""
_TAG_LIST = re.compile(rf"[ \t,]*(?:(?:{_TAG.pattern})[ \t]*(?:,[ \t,]*|\Z))+")
_REVISION = re.compile(r"[0-9]{1,19}")


class Tags(NamedTuple):
    """The value of an ``If-Match`` or ``If-None-Match`` header."""

    revisions: frozenset[int] | None  # None for ``*``, which matches any key that exists.

    def matches(self, revision: int) -> bool:
        return revision != 0 if self.revisions is None else revision in self.revisions


class Precondition:
    """The condition that a request places on the revision of its key."""

    def __init__(self, request: Request) -> None:
        self._match = _parse(request, "If-Match", allow_weak=False)
        self._none_match = _parse(request, "If-None-Match", allow_weak=True)

    @property
    def only_revision(self) -> int | None:
        """The revision that satisfies the condition if there is exactly one, or None otherwise."""
        if self._match is None:
            return 0 if self._none_match == Tags(None) else None
        allowed = [revision for revision in self._match.revisions or () if self.holds(revision)]
        return allowed[0] if len(allowed) == 1 else None

    def passes_if_match(self, revision: int) -> bool:
        return self._match is None or self._match.matches(revision)

    def holds(self, revision: int) -> bool:
        """Return whether a key with this revision satisfies both headers."""
        return self.passes_if_match(revision) and not (
            self._none_match is not None and self._none_match.matches(revision)
        )


def precondition_of(request: Request) -> Precondition | None:
    """Return the request's condition, or None if it has none. Raise ``HttpError`` if it is malformed."""
    headers = request.headers
    return Precondition(request) if b"if-match" in headers or b"if-none-match" in headers else None


def _parse(request: Request, name: str, *, allow_weak: bool) -> Tags | None:
    """Parse a header. Tags that cannot match, because they are weak or not revisions, are left out."""
    text = request.header(name.lower())
    if text is None:
        return None
    if text.strip() == "*":
        return Tags(None)
    if not _TAG_LIST.fullmatch(text):
        raise HttpError(400, f'{name} must be * or a list of ETags such as "5", got {text!r:.80}')
    tags = [quoted or bare for weak, quoted, bare in _TAG.findall(text) if allow_weak or not weak]
    return Tags(frozenset(int(tag) for tag in tags if _REVISION.fullmatch(tag)))
