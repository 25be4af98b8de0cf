"""A pytest plugin that divides the tests into the parts that the make targets run, or shuffles them.

The quick part skips the files that never name its marker, because importing them would use much of its time.
"""

import os
from pathlib import Path
from random import Random

import pytest

QUICK_TIERS = ("tests/unit/", "tests/paper/", "tests/hashicorp/", "tests/sim/safety/")
"""The folders whose tests are quick unless a marker names another part. Any other test needs the marker ``quick``."""

CONSISTENCY = tuple(Path(__file__).with_name("consistency.txt").read_text(encoding="utf-8").split())
"""The files and single tests that ``make check`` runs, unless a marker names another part."""

LONGEST = (
    "tests/e2e/examples/test_reservations_release.py",
    "tests/e2e/examples/test_workers_service.py",
    "tests/e2e/faults/test_faults.py",
    "tests/e2e/interop/test_clusters.py",
)
"""The files that run first. One of their tests can take a minute, for which the other workers would wait at the end."""


SLOW_LIMIT = 1.0
"""The CPU seconds above which a slow test should be marked as ``nightly`` or ``promise``."""

_MARKERS = "promise", "nightly", "slow", "quick"  # Of several markers on one test, the first decides.
_STARTED = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption(
        "--part",
        choices=["quick", "slow", "nightly", "all"],
        help="run one part of the tests, unless paths or -k select tests",
    )
    parser.addoption("--skip-part", action="append", default=[], help="leave out a part, even of named files")
    parser.addoption("--shuffle", metavar="SEED", help="shuffle the files, and the tests within each file")


def selected_part(config):
    is_explicit = config.args_source is pytest.Config.ArgsSource.ARGS or config.option.keyword
    return None if is_explicit or config.option.part == "all" else config.option.part


def pytest_ignore_collect(collection_path, config):
    if selected_part(config) != "quick" or not collection_path.match("test_*.py"):
        return None
    path = collection_path.relative_to(config.rootpath).as_posix()
    return None if path.startswith(QUICK_TIERS) or b"mark.quick" in collection_path.read_bytes() else True


def case_of(item):
    return item.name.partition("[")[2].removesuffix("]")


def marker_of(item):
    """Return the name of the marker that decides the test's part, or None. A test's marker overrides its file's."""
    for node in reversed(item.listchain()):
        markers = {marker.name: marker for marker in node.own_markers}
        for name in filter(markers.__contains__, _MARKERS):
            return "promise" if case_of(item) in markers[name].kwargs.get("promises", ()) else name
    return None


def part_of(item):
    if marker := marker_of(item):
        return "slow" if marker == "promise" else marker
    if item.nodeid.startswith(QUICK_TIERS):
        return "quick"
    # Compare whole names, as pytest does for `make check`. A test that only shared a prefix would run nowhere.
    file, function = item.nodeid.partition("::")[0], item.nodeid.partition("[")[0]
    is_listed = file in CONSISTENCY or function in CONSISTENCY
    return "consistency" if is_listed else "slow"


def check_promises(items):
    """Raise an error for a promise that names no case, because a renamed case would silently leave CI."""
    named, found = set(), set()
    for item in items:
        function = item.nodeid.partition("[")[0]
        found.add((function, case_of(item)))
        for marker in item.own_markers:
            named |= {(function, case) for case in marker.kwargs.get("promises", ())}
    if missing := sorted(named - found):
        raise pytest.UsageError(f"these promises name no case of their test: {missing}")


@pytest.hookimpl(tryfirst=True)  # pytest must group the tests by their shared fixtures afterward.
def pytest_collection_modifyitems(config, items):
    part = selected_part(config)

    def is_wanted(item):
        return part in (None, own := part_of(item)) and own not in config.option.skip_part

    if part:
        check_promises(items)
    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)
    if part:
        items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))
    if seed := config.option.shuffle:
        # The tests of a file stay together, because they may share a cluster.
        def position(item):
            return [
                Random(f"{seed}/{name}").random() for name in (item.nodeid.partition("::")[0], item.nodeid)
            ]

        items.sort(key=position)


def cpu_seconds():
    """Return the CPU time of this process, and of the children that it has waited for."""
    return sum(os.times()[:4])


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.stash[_STARTED] = cpu_seconds()


@pytest.hookimpl(tryfirst=True)  # The report copies the properties.
def pytest_runtest_makereport(item, call):
    if call.when == "teardown" and _STARTED in item.stash and marker_of(item) != "promise":
        item.user_properties.append(("cpu_seconds", cpu_seconds() - item.stash[_STARTED]))


def pytest_terminal_summary(terminalreporter, config):
    write, part = terminalreporter.write_line, selected_part(config)
    if part == "quick":
        write("These were the quick tests. `make test-all` runs all tests.")
    elif part == "slow":  # Times depend on the machine, so they never fail a run.
        reports = terminalreporter.getreports("")
        times = [(dict(each.user_properties).get("cpu_seconds", 0), each.nodeid) for each in reports]
        if long := sorted((each for each in times if each[0] > SLOW_LIMIT), reverse=True):
            write(f"These tests took over {SLOW_LIMIT:g} s of CPU time. Consider marking them as nightly:")
            for seconds, name in long:
                write(f"{seconds:6.1f} s  {name}")
