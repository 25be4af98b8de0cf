"""The only way from a state machine to ``_duties``, which imports ``Raft`` and is loaded when a server needs it."""

from ..fsm import FSM, BackgroundDuties
from ..runtime.lazy import load_module


def create_duties(sessions: FSM, raft: object) -> BackgroundDuties:
    """Return the duties of a ``Raft`` that runs ``sessions``."""
    duties: BackgroundDuties = load_module("._duties.duties", __package__).Duties(raft, sessions)
    return duties
