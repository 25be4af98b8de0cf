"""An application's own attribute ``_replicated`` is not taken for that of pyraft."""

import pytest

from pyraft import ConfigError, command, query
from pyraft._fsm.checks import check_plain_methods
from pyraft.testing import KvFsm
from pyraft.testing.check_reads import _describe_attributes
from pyraft.testing.recordings.difference import _attribute_lines
from tests.support.disk_recorder import DiskRecorder


class Counting:
    _replicated = 0

    @query
    def count(self) -> int:
        return self._replicated


@pytest.mark.parametrize("base", [KvFsm, DiskRecorder])
def test_query_runs(base):
    class Machine(Counting, base): ...

    assert Machine().count() == 0


@pytest.mark.parametrize("base", [KvFsm, DiskRecorder])
def test_command_that_would_never_run_is_refused(base):
    class Machine(Counting, base):
        @command
        def add(self): ...

    with pytest.raises(ConfigError, match="add would never run"):
        check_plain_methods(Machine())


def test_checkers_see_the_attribute():
    fsm = Counting()
    fsm._replicated = 1234
    assert b"1234" in _describe_attributes(fsm)
    assert [*_attribute_lines(fsm)] == ["_replicated = 1234"]
