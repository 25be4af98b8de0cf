"""Generated applications that follow the deployment guide are never refused, changed or reported as unhealthy.

To run other seeds, set ``APPLICATION_SEEDS=100:200``, and select tests with ``-k``. A seed fixes the code and the
steps, but not the timing. The output of a failed test lists the steps and the generated modules.

Without a manifest, some other seeds reach two limits that docs/design/releases.md describes.
"""

import os
from contextlib import ExitStack, closing
from random import Random

import pytest

from pyraft.store.versions import MAX_VERSION
from tests.support.clusters import eventually
from tests.support.correct.application import draw_first_release
from tests.support.correct.steps import Operator
from tests.support.project import PROJECT
from tests.support.releases import PREVIOUS, code_of

pytestmark = pytest.mark.quick


def seeds(*default):
    chosen = os.environ.get("APPLICATION_SEEDS")
    return pytest.mark.parametrize("seed", range(*map(int, chosen.split(":"))) if chosen else default)


@pytest.fixture
def start(seed, tmp_path, monkeypatch, patient_probes):
    def start(size, code=None):
        rng = Random(seed)
        release = draw_first_release(rng, is_sqlite=seed % 5 == 4)
        operator = stack.enter_context(closing(Operator(tmp_path, rng, release, size, code)))
        operator.start()
        return operator

    monkeypatch.syspath_prepend(tmp_path)
    with ExitStack() as stack:
        yield start


@pytest.fixture
def some_without_a_manifest(seed, request):
    if seed % 3 == 2:
        request.getfixturevalue("oldest_rules")


@seeds(1, 8, 9, 48)
def test_one_member(start, some_without_a_manifest):
    start(1).take_steps(5)


@pytest.mark.nightly
@seeds(1, 4)
def test_three_members(start, some_without_a_manifest):
    start(3).take_steps(4)


@pytest.mark.nightly
@seeds(2)
def test_a_process_that_is_killed(start):
    start(1, PROJECT).take_steps(4)


@pytest.mark.nightly
@seeds(3)
def test_a_cluster_of_the_previous_release(start, seed, monkeypatch):
    operator = start(3 if seed % 4 == 3 else 1, code_of(PREVIOUS))
    operator.deploy_edit()
    operator.use()
    operator.upgrade_pyraft()
    operator.take_steps(2)

    # Skip the hour for which an upgraded cluster keeps its cluster version.
    monkeypatch.setattr("pyraft.store._duties.enabling._ROLLBACK_SECONDS", 0)
    operator.restart_all()
    eventually(lambda: all(each.server.fsm.cluster_version == MAX_VERSION for each in operator.members))
    operator.check_health()
    operator.restore()
    operator.take_steps(2)
