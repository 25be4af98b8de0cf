"""The only way from a state machine to ``_duties``, which imports ``Raft`` and is loaded when a server needs it."""

from importlib import import_module

from .._fsm.capabilities import BackgroundDuties
from ..fsm import FSM


def create_duties(sessions: FSM, raft: object) -> BackgroundDuties:
    """Return the duties of a ``Raft`` that runs ``sessions``."""
    duties: BackgroundDuties = import_module("._duties.duties", __package__).Duties(raft, sessions)
    return duties
