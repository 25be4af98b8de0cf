"""The results that releases have recorded are still compared. A new scheme number would only end the comparison."""

import json
import tarfile
from pathlib import Path

import pytest

from tests.released.make_versioned_data import KINDS, Budget, member
from tests.support.clusters import eventually
from tests.support.offline_commands import pyraft

pytestmark = pytest.mark.quick


class OtherResult(Budget):
    limit = 50


class OtherException(Budget):
    def apply(self, log):
        if not log.data.isdigit():
            raise KeyError(log.data)
        return super().apply(log)


@pytest.fixture(params=sorted(Path(__file__).parent.glob("data/versioned/*")), ids=lambda path: path.name)
def recorded(request):
    return request.param


@pytest.fixture(params=KINDS)
def directory(request, recorded, tmp_path):
    with tarfile.open(recorded) as archive:
        archive.extractall(tmp_path)  # noqa: S202  (our own)
    return tmp_path / request.param


def changed_replay(directory, fsm):
    with member(directory.name, directory, fsm) as opened:
        raft = opened if directory.name == "open" else opened.raft
        last = raft.last_index
        eventually(lambda: raft.applied_index >= last)
        return raft.status().changed_replay


def test_the_same_code_starts_with_every_outcome_compared(directory, capsys):
    report = pyraft(capsys, "check", directory, "--fsm", f"{__name__}:Budget", "--json").out
    assert json.loads(report)["compared_commands"] == 5
    assert changed_replay(directory, fsm := Budget()) is None
    assert fsm.spent == 88


@pytest.mark.parametrize("careless", [OtherResult, OtherException])
def test_a_careless_change_is_reported(directory, careless, capsys):
    pyraft(
        capsys, "check", directory, "--fsm", f"{__name__}:{careless.__name__}", "--min-compared", 9, code=5
    )
    assert changed_replay(directory, careless())
