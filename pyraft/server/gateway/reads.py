"""Many reads at once, from the state machine here."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...errors import CommandTooLargeError, ConfigError
from ...fsm import FSM
from ...store import Sessions, Store, answer_query, pack_answer, pack_refusal

NO_STORE = (
    "the cluster has a state machine of its own, and no keys, locks or queues: use call() or apply() of a Client, or "
    "POST /v1/apply"
)
MOST_READS = 1024
_MOST_BYTES = 4 << 20
"""Of the answers to one request; the client asks for the rest."""
_PAGE_BYTES = 1 << 20
_MOST_KEYS = 10_000


def check_reads(reads: Any) -> list[Any]:
    """Look at what a client sent.

    Raises:
        ConfigError, CommandTooLargeError: it is no list of reads, or too long.
    """
    if not isinstance(reads, list) or not reads:
        raise ConfigError("there is nothing to read: send a list of reads")
    if len(reads) > MOST_READS:
        raise CommandTooLargeError(f"{len(reads)} reads came at once: send {MOST_READS} at most")
    return reads


def answer_reads(fsm: FSM, reads: Sequence[Any]) -> list[bytes]:
    """A stored answer for each, of one that makes no sense too; the last ones may be missing for want of room."""
    answers: list[bytes] = []
    size = 0
    for read in reads:
        answer = _answer(fsm, read)
        size += len(answer)
        if answers and size > _MOST_BYTES:
            break
        answers.append(answer)
    return answers


def is_query(read: Any) -> bool:
    """Whether code of the user's answers it, which may take long."""
    return (
        isinstance(read, list | tuple) and len(read) > 1 and read[0] == "query" and isinstance(read[1], bytes)
    )


def _answer(fsm: FSM, read: Any) -> bytes:
    inner = fsm.fsm if isinstance(fsm, Sessions) else fsm
    try:
        if is_query(read):
            return answer_query(fsm, read[1])
        if not isinstance(inner, Store):
            raise ConfigError(NO_STORE)
        if isinstance(fsm, Sessions) and _is_of_another_client(fsm, read):
            return pack_answer([])
        return pack_answer(_from_store(inner, read))
    except Exception as error:
        return pack_refusal(error)


def _is_of_another_client(sessions: Sessions, read: Any) -> bool:
    """Whether somebody asks for the loans of a session that is not his: ids come again in a new cluster."""
    match read:
        case ["loans", int(session), float(ttl), *_]:
            return not sessions.is_open(session, ttl=ttl)
    return False


def _from_store(store: Store, read: Any) -> Any:
    match read:
        case ["get", str(key), *_]:
            entry = store.get(key)
            return None if entry is None else [entry.value, entry.revision]
        case ["list", str(prefix), str(after), int(limit), *_] if 0 < limit <= _MOST_KEYS:
            page = store.page(prefix, after, limit, _PAGE_BYTES)
            return [[[entry.key, entry.value, entry.revision] for entry in page.entries], page.more]
        case ["holders", str(shelf), *_]:
            return [list(holder) for holder in store.holders(shelf)]
        case ["loans", int(session), _, list(tickets), *_]:
            return [list(loan) for loan in store.loans(session) if loan.ticket in tickets]
        case ["loans", int(session), *_]:
            return [list(loan) for loan in store.loans(session)]
    raise ConfigError("that is no read that this member knows")
