"""The outboxes of docs/how-to/handle-leadership.md, inside state machines that remember what they have emitted."""

from collections.abc import Callable
from dataclasses import dataclass
from types import FunctionType

from pyraft import Log, command, dispatch
from pyraft.store import Sessions, encode_call
from tests.support.doc_pages import FRAGMENTS

IN_SERVICE, IN_SQLITE = (
    block.code for block in FRAGMENTS if "handle-leadership" in block.place and "def deliver(" in block.code
)
KINDS = "Service", "SqliteFSM"


@dataclass(frozen=True)
class Event:
    name: str


@dataclass(frozen=True)
class Outbox:
    """One recipe, with the same interface for both kinds of state machine.

    Attributes:
        create: Returns a new state machine.
        act: Returns the command that emits an event for each name in a list.
        history: Returns the names of all events that the commands of a state have emitted, in order.
        deliver: The page's task. Given ``send(batch, token)``, it returns the function for ``run_on_leader``.
            A batch has the ID and the name of each event.
    """

    create: Callable
    act: Callable
    history: Callable
    deliver: Callable


def outbox(kind, edits=()):
    """Return the page's recipe for ``kind``, in which each pair of ``edits`` replaces a text."""
    code = IN_SERVICE if kind == "Service" else IN_SQLITE
    for old, new in edits:
        assert code.count(old) == 1, old
        code = code.replace(old, new)
    exec(code, page := {"__name__": __name__, "Event": Event})

    def deliver(send):
        async def send_names(batch, token):
            await send([(id, event.name if kind == "Service" else event) for id, event in batch], token)

        return FunctionType(page["deliver"].__code__, page | {"send": send_names})

    return Outbox(*(_in_service if kind == "Service" else _in_sqlite)(page["Box"]), deliver)


def _in_service(box):
    class Actor(box):
        def __init__(self):
            super().__init__()
            self.history: list[str] = []

        @dispatch.since(1)
        def act(self, log: Log, names: list[str]) -> None:
            for name in names:
                self.emit(log, Event(name))
                self.history.append(name)

    return Actor, lambda names: dispatch.encode(None, Actor.act, names), lambda actor: list(actor.history)


def _in_sqlite(box):
    class Actor(box):
        schema = box.schema + "CREATE TABLE history (name TEXT)"

        @command
        def act(self, names: list[str]) -> None:
            for name in names:
                self.emit(name)
                self.db.execute("INSERT INTO history VALUES (?)", [name])

    def history(sessions):
        return [name for (name,) in sessions.fsm.reader().execute("SELECT name FROM history ORDER BY rowid")]

    return lambda: Sessions(Actor()), lambda names: encode_call(Actor.act, names), history
