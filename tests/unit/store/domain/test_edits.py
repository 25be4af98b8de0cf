"""A member does not run a command whose source differs from the digest that its manifest has pinned."""

import io
import re
from itertools import permutations

import pytest

from pyraft import Log, Sessions
from pyraft.fsm import UpdateNeededError
from pyraft.store import encode_call, encode_migration
from pyraft.store._duties.manifests import _revised
from pyraft.store._sessions import dispatch
from pyraft.store._sessions.internals import set_manifests
from pyraft.store.domain.edits import pinned
from pyraft.store.domain.fit import Severity, class_elements, class_facts
from pyraft.store.domain.manifest import Manifest, checksum, pack_manifests
from pyraft.store.versions import MAX_VERSION, raise_version
from tests.support.class_shapes import load
from tests.unit.store.logs import state_of

SOURCE = """
from pyraft import Replicated, command, query
FEE = 1

class Shop(Replicated, types=[]):
    price, PAGE = 250, 10
    # line

    def __init__(self):
        self.total = 0

    @command
    def sell(self, units):
        cost = sum(self.rounded(each) for each in [units * self.price, FEE])
        self.total += cost
        return self.total

    def rounded(self, cents):
        return cents // 5 * 5

    @query
    def page(self):
        return self.PAGE
"""
HARMLESS = [
    ("cost", "amount"),
    ("each", "cost"),
    ("cents", "value"),
    ("units", "count"),
    ("cost =", "'A docstring'\n        # A comment\n        other: int\n        cost: int ="),
    ("[units * self.price, FEE]", "[\n(units * self.price),\nFEE,\n]"),
    ("250, 10", "250, 20"),
    ("return self.PAGE", "return 0"),
    ("# line", "@command\n    def other(self): pass"),
]
HARMFUL = [
    ("250, 10", "300, 10", "price"),
    ("FEE = 1", "FEE = 5", "FEE"),
    ("+= cost", "+= units", "sell"),
    ("// 5", "// 6", "rounded"),
    ("# line", "def migrate(self, old): pass", r"migrate\(\)"),
]


def manifest_for(kind):
    schema = kind.__pyraft_schema__
    return Manifest(
        frozenset(class_elements(schema)), attributes=("total",), sources=class_facts(schema, True)
    )


def replay(source, manifests):
    fsm = Sessions(load(source)())
    fsm.apply(Log(1, extensions=raise_version(MAX_VERSION)))
    fsm.apply(Log(2, extensions=set_manifests(checksum(b""), pack_manifests(manifests))))
    return fsm


def restore(source, snapshot):
    (fsm := Sessions(load(source)())).restore(io.BytesIO(snapshot))
    return fsm


@pytest.fixture(scope="module")
def first():
    return {1: manifest_for(load(SOURCE))}


@pytest.mark.parametrize(("old", "new"), HARMLESS)
def test_harmless_edit_needs_no_line(first, old, new):
    assert old in SOURCE
    found = dispatch.differences(replay(SOURCE.replace(old, new), first))
    assert [each.name for each in found] == ["PAGE"] * (old == "250, 10")


@pytest.mark.parametrize(("old", "new", "name"), HARMFUL)
def test_edit_stops_a_replay_and_a_restore_until_it_is_declared(first, old, new, name):
    edited, snapshot = SOURCE.replace(old, new), state_of(replay(SOURCE, first))
    for start in lambda: replay(edited, first), lambda: restore(edited, snapshot):
        with pytest.raises(
            UpdateNeededError, match=f"source of '{name}' has changed.*add a class version"
        ) as stop:
            start()

    line = re.search(r"`(__same_effect__ = .+?)`", str(stop.value))[1]
    declared = edited.replace("    def __init__", f"    {line}\n    def __init__")
    restore(SOURCE, state_of(restore(declared, snapshot)))  # A rollback needs no line.
    with pytest.raises(UpdateNeededError, match="source of 'sell' has changed"):
        restore(declared.replace("return self.total", "return 0"), snapshot)


def test_transient_exempts_a_constant_but_not_a_command(first):
    declared = SOURCE.replace("# line", "__transient__ = ['FEE', 'sell']")
    assert dispatch.differences(replay(declared.replace("FEE = 1", "FEE = 2"), first)) == []
    with pytest.raises(UpdateNeededError, match="source of 'sell' has changed"):
        replay(declared.replace("+= cost", "-= cost"), first)


def test_manifest_without_pins_only_warns(first):
    sources = {key: digest for key, digest in first[1].sources.items() if key not in pinned(first[1].sources)}
    fsm = replay(SOURCE.replace("250", "300"), {1: first[1]._replace(sources=sources)})
    assert [(each.name, each.severity) for each in dispatch.differences(fsm)] == [("price", Severity.ADVICE)]


def test_backup_is_restored_whatever_it_pins_and_offline_tools_only_report(first):
    edited, snapshot = SOURCE.replace("250", "300"), state_of(replay(SOURCE, first))
    (fsm := Sessions(load(edited)())).restore_backup(io.BytesIO(snapshot), 10)
    assert dispatch.differences(fsm) == []

    dispatch.tolerate_edits(fsm)
    fsm.restore(io.BytesIO(snapshot))
    assert [each.severity for each in dispatch.differences(fsm)] == [Severity.EDITED]


def test_member_with_another_new_version_stops_before_the_migration(first):
    second = (
        SOURCE
        + "class Shop(Shop, version=2, previous=Shop):\n    price = 300\n    def migrate(self, old): pass"
    )
    fsm = replay(second.replace("300", "400"), first | {2: manifest_for(load(second))})
    assert fsm.apply(Log(3, data=encode_call(type(fsm.fsm).__base__.sell, 1))) == 250
    with pytest.raises(UpdateNeededError, match="source of 'price' has changed within class version 2"):
        fsm.apply(Log(4, data=encode_migration(type(fsm.fsm))))


class Answers:
    def __init__(self, *sources):
        self.descriptions = {
            str(number): each and {"terms": [], "attributes": [], "sources": each}
            for number, each in enumerate(sources)
        }


@pytest.mark.parametrize(
    ("known", "members", "expected"),
    [
        ({}, [{"pin:a": b"1"}, {"pin:a": b"1"}], {"pin:a": b"1"}),
        ({}, [{"pin:a": b"1"}, {"a": b"1"}], {}),
        ({}, [{"pin:a": b"1"}, {"pin:a": b"2"}], {}),
        ({}, [{"pin:a": b"1"}, {"pin:a": b"1"}, None], {}),
        ({"pin:a": b"1"}, [{"pin:a": b"2"}, {"pin:a": b"2"}], {"pin:a": b"1"}),
    ],
    ids=["agreed", "previous release", "differing", "silent", "never replaced"],
)
def test_digest_is_pinned_once_all_members_agree(known, members, expected):
    assert _revised(Manifest(sources=known), set(), {}, Answers(*members)).sources == expected


# Log lines

LOGGING = (
    SOURCE.replace("FEE = 1", "import logging\nFEE, TAG, log = 1, 'a', logging.getLogger('shop')")
    .replace("# line", "shared, report = log, None")
    .replace("self.total = 0", "self.total, self.log = 0, log")
)


def logs(line):
    return LOGGING.replace("self.total += cost", f"{line}; self.total += cost")


def pins_of(source):
    return {1: manifest_for(type(load(source)()))}


@pytest.mark.parametrize("logger", ["log", "logging", "self.shared", "self.log"])
def test_log_line_is_added_reworded_and_removed_without_a_declaration(logger):
    lines = (
        "pass",
        f"{logger}.info('sold %s', units)",
        f"{logger}.error(f'{{cost}} {{len(str(self.total))}}')",
    )
    for old, new in permutations(lines, 2):
        assert dispatch.differences(replay(logs(new), pins_of(logs(old)))) == []


@pytest.mark.parametrize(
    "line",
    [
        "log.info('%s', self.items.pop())",
        "log.info('%s', extra={'a': self.rounded(1)})",
        "log.info('%s', cost := 0)",
        "log.info('sold'); cost += 1",
        "self.report.error(cost)",
        "log.addFilter(cost)",
    ],
)
def test_line_that_may_have_an_effect_is_an_edit(line):
    with pytest.raises(UpdateNeededError, match="source of 'sell' has changed"):
        replay(logs(line), pins_of(logs("log.info('sold')")))


def test_variable_with_the_name_of_a_logger_is_no_logger():
    with pytest.raises(UpdateNeededError, match="source of 'sell' has changed"):
        replay(logs("log = self.report; log.error(1)"), pins_of(logs("log = self.report")))


def test_constant_is_compared_unless_only_log_lines_name_it():
    source = logs("log.info('%s %s', TAG, FEE)")
    replay(source.replace("1, 'a'", "1, 'b'"), pins_of(source))
    with pytest.raises(UpdateNeededError, match="source of 'FEE' has changed"):
        replay(source.replace("1, 'a'", "2, 'a'"), pins_of(source))


def test_declaration_outlasts_an_edited_log_line():
    first, edited = pins_of(logs("pass")), logs("cost += 0; log.info('sold')")
    with pytest.raises(UpdateNeededError) as stop:
        replay(edited, first)
    line = re.search(r"`(__same_effect__ = .+?)`", str(stop.value))[1]
    replay(edited.replace("'sold'", "'paid'") + f"    {line}\n", first)
