"""The variant of the service workload in which the store runs beside a ``KvFsm``, in memory or on disk."""

from collections.abc import Callable

from pyraft.fsm import FSM
from pyraft.store import Sessions, Store
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm

BESIDE: dict[str, Callable[[], FSM]] = {"memory": KvFsm, "disk": OnDiskKvFsm}
"""The state machines that the store can run beside."""


def combine(store: Store, fsm: FSM | None) -> Sessions:
    """Return the state machine of a ``Server`` that runs ``store`` beside ``fsm``, or alone if that is None."""
    if fsm is None:
        return Sessions(store)
    sessions = Sessions(fsm, store=True)
    sessions.store = sessions._side = store
    sessions._journal = sessions._new_journal()
    return sessions
