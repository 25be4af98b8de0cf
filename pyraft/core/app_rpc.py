"""Questions of programs to each other: bytes to another member, and bytes back, over the connections of Raft.

Nothing here touches the main thread.  Each question that is under way has a thread for as long as it takes, made
when it is needed, on either side; there are only so many of them, and no queue: what finds no room is refused at
once, and was not heard.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from functools import partial

from ..configuration import Server
from ..errors import NotDeliveredError, RaftError, TransportError, UnsupportedProtocolError
from ..futures import RaftFuture
from ..messages import AskRequest, AskResponse
from ..runtime.executor import Workers
from ..transport.base import IncomingRpc, ask_peer
from .services import Parts

Handler = Callable[[bytes], "bytes | Future[bytes]"]
"""Answers a question: with bytes, or with a future that has them later."""

MAX_QUESTION_BYTES = 16 * 1024 * 1024
"""Of a question, and of an answer."""
_MAX_QUESTIONS = 32
"""Under way at a time, on each side.  A gRPC server takes 128 calls at a time, and votes must find room."""
_MAX_HEARD_BYTES = 64 * 1024 * 1024
"""Of questions that are being answered."""
_NO_LIMIT = 1 << 30
_END_SECONDS = 5.0
"""So long those who ask may take to notice that the transport is closed."""


class Questions:
    """What one server asks other members, and what it is asked.  Methods may be called from any thread."""

    def __init__(self, node: Parts) -> None:
        self.handler: Handler | None = None
        self._node = node
        runtime = node.runtime
        # Without a limit of their own, as a job that waited for a thread would be dropped at the end.
        self._askers = Workers(runtime, f"pyraft-{node.id}-question", _NO_LIMIT)
        self._answerers = Workers(
            runtime, f"pyraft-{node.id}-answer", _NO_LIMIT, spawn=runtime.spawn_for_program
        )
        self._lock = runtime.lock()
        self._asked = 0
        self._heard: set[IncomingRpc] = set()

    # -- asking --------------------------------------------------------------------------------

    def ask(self, peer: Server, data: bytes, deadline: float, future: RaftFuture[bytes]) -> None:
        """Finish ``future`` with what ``peer`` answers, or with why it did not by ``deadline``.  Never blocks."""
        if not self._node.transport.carries_questions:
            transport = type(self._node.transport).__name__
            self._node.notifier.fail_one(
                future,
                UnsupportedProtocolError(
                    f"{transport} does not carry questions: if its call() can send an AskRequest, let it say "
                    f"carries_questions = True"
                ),
            )
            return
        with self._lock:
            has_room = self._asked < _MAX_QUESTIONS
            self._asked += has_room
        if not has_room:
            text = (
                f"{self._node.id} has {_MAX_QUESTIONS} questions under way: ask again when some are answered"
            )
            self._node.notifier.fail_one(future, NotDeliveredError(text))
            return
        try:
            self._askers.begin(partial(self._ask, peer, data, deadline, future))
        except RuntimeError as error:  # it has stopped, or there is no thread to be had
            self._forget_asked()
            self._node.notifier.fail_one(future, NotDeliveredError(f"{peer.id} was not asked: {error}"))

    def _ask(self, peer: Server, data: bytes, deadline: float, future: RaftFuture[bytes]) -> None:
        node = self._node
        patience = max(deadline - node.runtime.now(), 0.001)
        request = AskRequest(node.header, peer.id, data)
        error: RaftError | None = None
        try:
            response = ask_peer(node.transport, peer, request, patience)
            if not isinstance(response, AskResponse):
                error = TransportError(f"{peer.id} answered a question with a {type(response).__name__}")
            elif response.refusal:
                error = NotDeliveredError(f"{peer.id} was not asked: {response.refusal}")
        except RaftError as failure:
            error = failure
        except Exception as failure:  # a transport of the user's
            node.log.exception("the transport failed on a question")
            error = TransportError(f"{type(node.transport).__name__} failed on a question: {failure!r}")
        finally:
            self._forget_asked()
        if error is None:
            node.notifier.resolve(future, response.data)  # type: ignore[union-attr]
        else:
            node.notifier.fail_one(future, error)

    def _forget_asked(self) -> None:
        with self._lock:
            self._asked -= 1

    # -- answering -------------------------------------------------------------------------------

    def receive(self, rpc: IncomingRpc, request: AskRequest) -> None:
        """Have ``request`` answered.  On the transport's threads; never blocks."""
        node, handler = self._node, self.handler
        if request.to not in ("", node.id):
            self._refuse(rpc, f"the server at {node.header.addr} is {node.id}, and not {request.to!r:.200}")
        elif not request.data:
            rpc.respond(AskResponse(node.header))
        elif len(request.data) > MAX_QUESTION_BYTES:
            self._refuse(rpc, f"it has {len(request.data)} bytes, and may have {MAX_QUESTION_BYTES}")
        elif handler is None:
            self._refuse(rpc, f"no program answers questions at {node.id}: it has to call Raft.answer_with()")
        elif not self._admit(rpc):
            node.metrics.rejected_rpcs_total += 1
            self._refuse(rpc, f"{node.id} is busy with other questions")
        else:
            try:
                self._answerers.begin(partial(self._answer, handler, rpc, request.data))
            except RuntimeError as error:  # it has stopped, or there is no thread to be had
                self._forget_heard(rpc)
                self._refuse(rpc, f"{node.id} cannot answer: {error}")

    def _refuse(self, rpc: IncomingRpc, why: str) -> None:
        rpc.respond(AskResponse(self._node.header, refusal=why))

    def _admit(self, rpc: IncomingRpc) -> bool:
        with self._lock:
            if not self._has_room_for(rpc):
                # Of some the asker may have gone, while the program still thinks.
                self._heard = {one for one in self._heard if not one.abandoned}
                if not self._has_room_for(rpc):
                    return False
            self._heard.add(rpc)
            return True

    def _has_room_for(self, rpc: IncomingRpc) -> bool:
        waiting = sum(one.size_bytes for one in self._heard)
        return len(self._heard) < _MAX_QUESTIONS and waiting + rpc.size_bytes <= _MAX_HEARD_BYTES

    def _forget_heard(self, rpc: IncomingRpc) -> None:
        with self._lock:
            self._heard.discard(rpc)

    def _answer(self, handler: Handler, rpc: IncomingRpc, data: bytes) -> None:
        """Let the program answer; on a thread of its own."""
        if rpc.abandoned:
            self._forget_heard(rpc)
            return
        try:
            answer = handler(data)
        except BaseException as error:  # SystemExit, too: the thread is not the program's to end
            self._node.log.exception("the program failed to answer a question")
            self._respond(rpc, _failed(error))
            return
        if isinstance(answer, Future):
            answer.add_done_callback(partial(self._answered, rpc))
        else:
            self._respond(rpc, answer)

    def _answered(self, rpc: IncomingRpc, future: Future[bytes]) -> None:
        try:
            answer: object = future.result()
        except (Exception, CancelledError) as error:
            answer = _failed(error)
        self._respond(rpc, answer)

    def _respond(self, rpc: IncomingRpc, answer: object) -> None:
        self._forget_heard(rpc)
        if isinstance(answer, RaftError):
            rpc.respond(answer)
        elif not isinstance(answer, bytes):
            rpc.respond(TransportError(f"the program answered {type(answer).__name__} and not bytes"))
        elif len(answer) > MAX_QUESTION_BYTES:
            rpc.respond(
                TransportError(f"the answer has {len(answer)} bytes, and may have {MAX_QUESTION_BYTES}")
            )
        else:
            rpc.respond(AskResponse(self._node.header, answer))

    # -- the end ---------------------------------------------------------------------------------

    def stop(self) -> None:
        """Let nothing new begin.  The transport is closed, so that those who ask learn it."""
        self._askers.shutdown(wait=False)
        self._answerers.shutdown(wait=False)

    def join(self, deadline: float) -> bool:
        """Wait until the program has answered, until ``deadline``; return whether it has."""
        if not self._askers.has_ended:
            self._askers.join(_END_SECONDS)
        if self._answerers.has_ended:
            return True
        return self._answerers.join(max(deadline - self._node.runtime.now(), 0.1))


def _failed(error: BaseException) -> TransportError:
    return TransportError(f"the program failed on the question: {error!r}")
