"""What is lent to a session, as server-sent events.

Any member tells what it knows.  One that is behind may show an earlier loan: clients compare tickets.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Iterable, Iterator

from ..errors import SessionEndedError
from ..store import Loan, Sessions, Store
from .gateway import Gateway
from .messages import Receive, Refusal, Request, Send
from .session_routes import session_id, ttl_of_session
from .watching import Watches

_PIECE_BYTES = 64 * 1024


async def serve_news(
    gateway: Gateway, watches: Watches, name: str, request: Request, receive: Receive, send: Send
) -> None:
    """Tell a client what its session has, and then what it is lent.

    Raises:
        SessionEndedError: there is no such session.
    """
    store, sessions = gateway.store, gateway.fsm
    if store is None or not isinstance(sessions, Sessions):
        raise Refusal(501, "the state machine here lends nothing")
    session, ttl = session_id(name), ttl_of_session(request)
    if not sessions.is_open(session, ttl=ttl):
        await gateway.refresh(0.0, request.timeout)  # it may be new, and we behind
        if not sessions.is_open(session, ttl=ttl):
            raise SessionEndedError(session)
    await watches.stream(receive, send, lambda send: _follow(store, sessions, watches, session, ttl, send))


async def _follow(
    store: Store, sessions: Sessions, watches: Watches, session: int, ttl: float, send: Send
) -> None:
    told: set[int] | None = None  # tickets
    while not watches.is_over:
        news = watches.news
        loans = store.loans(session)
        if not sessions.is_open(session, ttl=ttl):
            await send(_event({"ended": True}))
            return
        fresh = loans if told is None else [loan for loan in loans if loan.ticket not in told]
        if fresh or told is None:
            for piece in _pieces(fresh, is_whole=told is None):
                await send(piece)
        told = {loan.ticket for loan in loans}
        if not await watches.rest(news, send):
            return


def _pieces(loans: Iterable[Loan], is_whole: bool) -> Iterator[dict[str, object]]:
    """One event, or several if there is much in it."""
    shown: list[dict[str, object]] = []
    size = 0
    for loan in loans:
        if shown and size > _PIECE_BYTES:
            yield _event({"whole": is_whole, "loans": shown})
            shown, size, is_whole = [], 0, False
        shown.append({**loan._asdict(), "item": b64encode(loan.item).decode()})
        size += len(loan.item) + len(loan.shelf) + 100
    yield _event({"whole": is_whole, "loans": shown})


def _event(data: dict[str, object]) -> dict[str, object]:
    return {"type": "http.response.body", "body": f"data: {json.dumps(data)}\n\n".encode(), "more_body": True}
