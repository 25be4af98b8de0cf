"""Every order of events around a lost or returning disk or a recovery, in a cluster of two or three.

Run these after any change to a rule of votes, empty disks or recoveries. Add ``-s`` to see the numbers of states.
A failure prints a shortest path. The model allows more than the product does, so replay it in the simulator first.
Set ``SEARCH_DEEPLY=1`` to add the scenarios in ``DEEP``, which triple the time.
"""

import gc
import os

import pytest

from tests.search import model, real
from tests.search.model import Budget, Scenario

pytestmark = pytest.mark.nightly

ONE_ELECTION = Budget(campaigns=1)
ONE_WIPE = Budget(campaigns=1, writes=1, wipes=1)
ONE_RETURN = Budget(campaigns=1, wipes=1, returns=1)
ONE_CHANGE = Budget(campaigns=1, wipes=1, changes=1)
RISKS_OF_JOINING = "change", "old acknowledgment", "old leader"


def joining(budget, **options):
    return Scenario(budget, restart="joining", **options)


def unadmitted(budget, despite=None, **options):
    """Return a scenario in which a server joins under leaders that admit nobody."""
    avoids = tuple(risk for risk in RISKS_OF_JOINING if risk != despite)
    return joining(budget, admits=False, avoids=avoids, **options)


# A leader's no-op stands for a write, and any leader is paused from the moment that it has a successor.
PROMISES = {
    "a first start": Scenario(Budget(campaigns=1, wipes=1), start="empty", victims="a"),
    "a wipe in the first elections": Scenario(
        Budget(campaigns=2, wipes=1), start="bootstrapped", victims="a"
    ),
    "a wipe and an unwritten entry": joining(ONE_WIPE._replace(crashes=1)),
    "a wipe and two elections": joining(Budget(campaigns=2, wipes=1)),
    "a wipe beside a change": joining(ONE_CHANGE, checks_elections=False),
    "a return": joining(ONE_RETURN._replace(writes=1), victims="c"),
    "a return with a list": Scenario(ONE_RETURN, victims="c"),
    "a return without a list": Scenario(ONE_RETURN, restart="plain"),
    "a return and two elections": joining(ONE_RETURN._replace(campaigns=2), victims="c"),
    "a return, and back again": joining(ONE_RETURN._replace(returns=2), victims="c"),
    "a return beside a change": joining(ONE_RETURN._replace(changes=1), victims="c", checks_elections=False),
    "two voters": joining(ONE_RETURN._replace(campaigns=2), voters="ab", victims="ab"),
    "two voters with a list": Scenario(ONE_RETURN._replace(campaigns=2), voters="ab", victims="ab"),
    "two voters and a third": joining(
        ONE_CHANGE, voters="ab", spares="c", victims="a", checks_elections=False
    ),
    "no admission, but a list": Scenario(ONE_WIPE._replace(crashes=1), admits=False),
    "no admission, and no risk": unadmitted(ONE_WIPE),
    "the runbook": Scenario(Budget(recovery=Budget(campaigns=1, changes=1)), rebuilds=True),
    "recovered logs differ": Scenario(Budget(writes=1, changes=1, recovery=ONE_ELECTION)),
    "recovered lists differ": Scenario(Budget(recovery=Budget(campaigns=2)), lists_itself_first=True),
    "a repeated recovery": Scenario(Budget(recovery=Budget(campaigns=2, repeats=1)), forgets_commit=True),
    "a second recovery": Scenario(Budget(recovery=Budget(campaigns=1, recovery=ONE_ELECTION))),
}
DEEP = (
    "a wipe in the first elections",
    "a wipe and two elections",
    "a return and two elections",
    "a return, and back again",
    "two voters with a list",
    "no admission, but a list",
    "a return beside a change",
    "a repeated recovery",
)
LOST = "a new leader lacks an acknowledged entry", "a server commits over an acknowledged entry"
STUCK = ("no server can win an election",)
LIMITS = {
    "no admission, and a return": (
        Scenario(ONE_RETURN._replace(writes=1), victims="c", admits=False, checks_reads=False),
        LOST,
    ),
    "no admission, and an old leader": (unadmitted(ONE_WIPE, "old leader", checks_reads=False), LOST),
    "no admission, and an old acknowledgment": (unadmitted(ONE_WIPE, "old acknowledgment"), LOST),
    "no admission, and an old configuration": (
        unadmitted(ONE_CHANGE, "change", voters="ab", spares="c", checks_elections=False),
        LOST,
    ),
    "two founding directories": (
        Scenario(ONE_RETURN._replace(campaigns=2), start="bootstrapped", victims="a"),
        ("two leaders in one term",),
    ),
    "a wipe while three voters become two": (joining(Budget(wipes=1, changes=1)), STUCK),
}


@pytest.fixture(scope="module", autouse=True)
def _memory():
    """The collector would only rescan the states. Free the caches for the tests that follow."""
    gc.disable()
    yield
    for each in *vars(model).values(), *vars(real).values():
        if hasattr(each, "cache_clear"):
            each.cache_clear()
    gc.enable()


@pytest.mark.parametrize(
    "name", [name for name in PROMISES if name not in DEEP or os.environ.get("SEARCH_DEEPLY")]
)
def test_no_order_of_events_breaks_a_promise(name):
    states, violation, path = model.search(PROMISES[name])

    print(f"{name}: {states} states")
    assert violation is None, "\n".join([*path, violation])


@pytest.mark.parametrize("name", LIMITS)
def test_search_finds_the_limits_that_the_manual_states(name):
    """This shows that the search can still fail."""
    scenario, expected = LIMITS[name]

    states, violation, path = model.search(scenario)

    print(f"{name}: {states} states", *path, violation, sep="; ")
    assert violation in expected
