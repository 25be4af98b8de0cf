"""A server does not load a state if a renamed default in the class body would hide its data."""

import io

import pytest

from pyraft import Log, Sessions
from pyraft.fsm import UpdateNeededError
from pyraft.store import encode_call
from pyraft.store._sessions.internals import set_manifests
from pyraft.store.domain.manifest import Manifest, checksum, pack_manifests
from pyraft.store.domain.manifest_checks import describe_code
from pyraft.store.versions import MAX_VERSION, raise_version
from tests.support.class_shapes import define
from tests.support.edits import with_same_effect
from tests.unit.store.logs import state_of

COUNTER = {"body": "NAME = 0", "step": "self.NAME += n"}
IN_INIT = {"init": "self.NAME = 0", "step": "self.NAME += n"}
SHAPES = {
    "counter": COUNTER,
    "down to zero": {"body": "NAME = 5", "step": "self.NAME -= n"},
    "text": {"body": "NAME = ''", "step": "self.NAME = str(n)"},
    "list": {"body": "NAME = []", "step": "self.NAME.append(n)"},
}
OPTIONAL = {"body": "NAME = None", "step": "self.NAME = n"}
with_and_without_manifest = pytest.mark.parametrize("has_manifest", [True, False])


def named(name, parts):
    return {key: text.replace("NAME", name) for key, text in parts.items()}


def reload(old, new, has_manifest):
    """Run one command with the class ``old``, and load the snapshot with the class ``new``."""
    shop, later = define(**old)(), with_same_effect(define(**new))()
    step = Log(3, 1, data=encode_call(type(shop).step, 5))
    if not has_manifest:
        shop.apply(step)
        later.restore(io.BytesIO(shop.snapshot()))
        return later
    fsm, code = Sessions(shop), describe_code(shop, 1, [])
    manifest = Manifest(frozenset(code["terms"]), attributes=code["attributes"], sources=code["sources"])
    fsm.apply(Log(1, extensions=raise_version(MAX_VERSION)))
    fsm.apply(Log(2, extensions=set_manifests(checksum(b""), pack_manifests({1: manifest}))))
    fsm.apply(step)
    Sessions(later).restore(io.BytesIO(state_of(fsm)))
    return later


@with_and_without_manifest
@pytest.mark.parametrize(
    ("old", "new"),
    [*zip(SHAPES.values(), SHAPES.values(), strict=True), (COUNTER, IN_INIT), (IN_INIT, COUNTER)],
    ids=[*SHAPES, "into init", "out of init"],
)
def test_renamed_default_is_refused_until_its_data_is_dismissed(old, new, has_manifest):
    old, new = named("takings", old), named("revenue", new)
    with pytest.raises(UpdateNeededError, match=r"hides stored data: 'takings'.*adds \['revenue'\]"):
        reload(old, new, has_manifest)
    reload(old, new | {"body": f"{new.get('body', '')}\ntakings = None"}, has_manifest)


def test_manifest_shows_a_rename_whatever_the_type_of_the_default():
    with pytest.raises(UpdateNeededError, match="hides stored data: 'takings'"):
        reload(named("takings", OPTIONAL), named("revenue", OPTIONAL), True)


@with_and_without_manifest
def test_removed_counter_is_no_rename_of_an_unused_default(has_manifest):
    rest = {"body": "LIMIT, closed_by = 0, None", "step": "if n < self.LIMIT: self.closed_by = n"}
    both = {key: f"{text}\n{named('visits', COUNTER)[key]}" for key, text in rest.items()}
    assert reload(both, rest, has_manifest).visits == 5


def test_manifest_shows_that_an_unused_counter_is_not_new():
    rest = {"body": "refunds = 0", "step": "if n < 0: self.refunds += 1"}
    both = {key: f"{text}\n{named('visits', COUNTER)[key]}" for key, text in rest.items()}
    assert reload(both, rest, True).visits == 5


@with_and_without_manifest
@pytest.mark.parametrize("call", ["note(self, n)", "[note][0](self, n)"])
def test_unchanged_class_whose_helper_sets_an_attribute_loads(call, has_manifest):
    parts = {"body": "refunds = 0", "step": f"if n < 0: self.refunds += 1\n{call}"}
    parts["before"] = "def note(shop, n):\n    shop.last = n\n"
    assert reload(parts, parts, has_manifest).last == 5
