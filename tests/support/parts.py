"""A pytest plugin that divides the tests among ``make test``, ``make check`` and ``make test-slow``, or shuffles them.

The quick part skips the files that never name its marker, because importing them would use much of its time.
"""

from pathlib import Path
from random import Random

import pytest

QUICK_TIERS = ("tests/unit/", "tests/paper/", "tests/hashicorp/", "tests/sim/safety/")
"""The folders whose tests are quick unless they are marked as slow. Any other test needs the marker ``quick``."""

CONSISTENCY = tuple(Path(__file__).with_name("consistency.txt").read_text(encoding="utf-8").split())
"""The files and single tests that ``make check`` runs, unless they are marked as slow."""

LONGEST = (
    "tests/e2e/examples/test_reservations_release.py",
    "tests/e2e/examples/test_workers_service.py",
    "tests/e2e/faults/test_faults.py",
    "tests/e2e/interop/test_clusters.py",
)
"""The files that run first. One of their tests can take a minute, for which the other workers would wait at the end."""


def pytest_addoption(parser):
    parser.addoption(
        "--part", choices=["quick", "slow"], help="run one part of the tests, unless paths or -k select tests"
    )
    parser.addoption("--shuffle", metavar="SEED", help="shuffle the files, and the tests within each file")


def selected_part(config):
    is_explicit = config.args_source is pytest.Config.ArgsSource.ARGS or config.option.keyword
    return None if is_explicit else config.option.part


def pytest_ignore_collect(collection_path, config):
    if selected_part(config) != "quick" or not collection_path.match("test_*.py"):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    return None if path.startswith(QUICK_TIERS) or b"mark.quick" in collection_path.read_bytes() else True


def part_of(item):
    for node in reversed(item.listchain()):  # A test's marker overrides that of its file.
        for part in "slow", "quick":
            if any(marker.name == part for marker in node.own_markers):
                return part
    if item.nodeid.startswith(QUICK_TIERS):
        return "quick"
    # Compare whole names, as pytest does for `make check`. A test that only shared a prefix would run nowhere.
    file, function = item.nodeid.partition("::")[0], item.nodeid.partition("[")[0]
    is_listed = file in CONSISTENCY or function in CONSISTENCY
    return "consistency" if is_listed else "slow"


@pytest.hookimpl(tryfirst=True)  # pytest must group the tests by their shared fixtures afterward.
def pytest_collection_modifyitems(config, items):
    if part := selected_part(config):
        config.hook.pytest_deselected(items=[item for item in items if part_of(item) != part])
        items[:] = [item for item in items if part_of(item) == part]
        items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))
    if seed := config.option.shuffle:
        # The tests of a file stay together, because they may share a cluster.
        def position(item):
            return [
                Random(f"{seed}/{name}").random() for name in (item.nodeid.partition("::")[0], item.nodeid)
            ]

        items.sort(key=position)


def pytest_terminal_summary(terminalreporter, config):
    if selected_part(config) == "quick":
        terminalreporter.write_line(
            "These were the quick tests. `make check` and `make test-slow` run the rest, and `make test-all` runs all."
        )
