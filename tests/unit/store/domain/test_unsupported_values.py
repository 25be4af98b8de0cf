"""An error for a value that no snapshot can store gives the remedy that fits."""

import pytest

from pyraft import ConfigError, Sessions
from pyraft._fsm.capabilities import capabilities_of
from pyraft.store._encoding.codec import UNSUPPORTED_ASSIGNMENT, for_display
from pyraft.store.domain.extended_types import EXTENDED_NAMES
from pyraft.testing import local_cluster
from tests.support.class_shapes import define, steps

REMEDIES = {
    "count()": "in an int",
    "Random(1)": "command_context().random",
    "threading.Lock()": "Define a lock",
    "__import__('io').StringIO()": "Define a lock",
    "SimpleNamespace()": "TypeCodec",
}
BAD_FACTORY = {"step": "pass", "init": "self.rows = defaultdict(lambda: 1)"}


def served(shop):
    capabilities_of(shop).on_start(0)
    return shop


@pytest.mark.parametrize("value", REMEDIES)
def test_assignment_in_init_gets_one_remedy(value):
    with pytest.raises(ConfigError, match=r"cannot set Shop\.ids") as raised:
        define("pass", init=f"self.ids = {value}")()
    assert {remedy for remedy in REMEDIES.values() if remedy in str(raised.value)} == {REMEDIES[value]}


def test_init_that_runs_inside_a_command_keeps_the_stored_wording():
    before = "class Inner(Replicated):\n    def __init__(self):\n        self.ids = count()\n"
    with pytest.raises(ConfigError, match="no snapshot keeps"):
        steps(define("Inner()", before=before)(), 1)


def test_deque_that_a_command_assigns_is_cured_by_one_in_init():
    with pytest.raises(ConfigError, match=r"cannot set Shop\.recent .* a deque in __init__"):
        steps(served(define("self.recent = deque()")()), 1)
    steps(served(define("self.recent = deque()", init="self.recent = deque()")()), 1)


@pytest.mark.parametrize("kind", EXTENDED_NAMES)
def test_client_gets_that_cure_for_each_such_type(kind):
    assert "in __init__" in for_display(UNSUPPORTED_ASSIGNMENT.stored.format("Shop.recent", kind.__name__))


def test_override_of_apply_sees_the_wording_that_it_may_have_stored():
    body = (
        "def apply(self, log):\n    try:\n        super().apply(log)\n"
        "    except Exception as error:\n        return str(error)"
    )
    assert "no snapshot keeps" in steps(served(define("self.recent = deque()", body)()), 1)[0]


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions], ids=["plain", "sessions"])
def test_unsupported_factory_fails_the_start(wrap):
    kind = define(**BAD_FACTORY)
    with (
        pytest.raises(ConfigError, match="attribute rows .* factory of a defaultdict"),
        local_cluster(lambda: wrap(kind()), size=1),
    ):
        pass


def test_class_that_applies_and_stores_by_itself_starts_with_any_value():
    served(define(**BAD_FACTORY, body="def apply(self, log): ...\ndef snapshot(self): ...")())
    for body in "def apply(self, log): ...", "def snapshot(self): ...":
        with pytest.raises(ConfigError):
            served(define(**BAD_FACTORY, body=body)())
