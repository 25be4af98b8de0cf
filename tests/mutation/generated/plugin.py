"""A pytest plugin that runs the tests of a plan, and logs each outcome before a mutant can end the process.

Each copy of the project has this file as ``mutation_plugin.py``. ``copies.py`` writes the plan.
"""

import faulthandler
import json
import time
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import mutation_probe  # noqa: F401  (a simulated thread must not be the first to import it)
import pytest

_PLAN = json.loads(Path(__file__).with_suffix(".plan").read_text(encoding="utf-8"))
_LOG = Path(__file__).with_suffix(".log").open("w", encoding="utf-8", buffering=1)
_seconds_by_file: Counter[str] = Counter()
_outcomes: list[str] = []


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if limits := _PLAN["limits"]:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[name] for name in limits if name in by_name]
    elif _PLAN["seconds"]:
        items[:] = [item for item in items if not item.get_closest_marker("nightly")]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    seconds = _PLAN["seconds"]
    if seconds and (_seconds_by_file.total() > seconds or _seconds_by_file[str(item.path)] > seconds / 4):
        pytest.skip("the time is up")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    _outcomes.clear()
    print(json.dumps([item.nodeid, "hung or crashed", 0]), file=_LOG)
    # Unlike a signal handler, this timer also ends a process that blocks in C or swallows every exception.
    faulthandler.dump_traceback_later(_PLAN["limits"].get(item.nodeid, 300), exit=True, file=2)
    began = time.monotonic()
    result = yield
    seconds = time.monotonic() - began
    _seconds_by_file[str(item.path)] += seconds
    outcome = next(each for each in ("failed", "skipped", "passed") if each in _outcomes)
    print(json.dumps([item.nodeid, outcome, seconds]), file=_LOG)
    return result


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _outcomes.append(report.outcome)


def pytest_sessionfinish() -> None:
    faulthandler.dump_traceback_later(10, exit=True, file=2)  # A failed test may have left a thread running.
