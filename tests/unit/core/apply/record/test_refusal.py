"""What a server with a wrong state withholds."""

import pytest

from pyraft import Log, LogType
from pyraft.core.apply.record.refusal import Refusal
from pyraft.errors import ResultUnavailableError
from pyraft.futures import RaftFuture
from pyraft.runtime import ThreadRuntime


@pytest.mark.parametrize(
    ("kind", "data", "is_withheld"),
    [
        (LogType.COMMAND, b"a", True),
        (LogType.BARRIER, b"", True),  # Its caller would go on to read the state.
        (LogType.BARRIER, b"token", False),  # The marker of a verification, which can end the refusal.
        (LogType.CONFIGURATION, b"a", False),
    ],
)
def test_only_outcomes_that_rely_on_the_state_are_withheld(kind, data, is_withheld):
    refusal, future = Refusal("n1"), RaftFuture(ThreadRuntime())
    refusal.set_replay("its replay has changed")

    kept = refusal.withhold_outcomes([Log(5, 1, type=kind, data=data)], [future])

    assert (list(kept), future.done()) == (([None], True) if is_withheld else ([future], False))
    assert not is_withheld or isinstance(future.exception(), ResultUnavailableError)
