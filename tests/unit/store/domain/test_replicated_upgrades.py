"""Tests for a Replicated class that restores a snapshot of another version of itself."""

import io

import pytest

from pyraft import Replicated, command, query
from pyraft.core.reads.state_read import _needs_no_argument
from pyraft.store import encode_call
from pyraft.store.domain.fit import class_elements


class Original(Replicated):
    def __init__(self):
        self.balance = {"ann": 100}


class Renamed(Replicated):
    def __init__(self):
        self.funds = {}

    @command
    def migrate(self):
        self.funds = self.balance
        del self.balance


class Removed(Replicated):
    pass


class NowAQuery(Replicated):
    @query
    def balance(self):
        return 0


class NowAList(Replicated):
    def __init__(self):
        self.balance = []


class NowAListWithAReset(NowAList):
    @command
    def reset(self):
        self.balance = []

    @command
    def close(self):
        self.balance = None


class NowANumber(Replicated):
    def __init__(self):
        self.balance = 0

    @command
    def deposit(self, amount):
        self.balance += amount


@pytest.mark.parametrize(
    ("version", "text"),
    [
        (Renamed, "'balance' is in the snapshot but the class does not define it"),
        (Removed, "'balance' is in the snapshot but the class does not define it"),
        (NowAQuery, "'balance' is in the snapshot but the class does not define it"),
        (NowAList, "'balance' has type dict in the snapshot but list in the class"),
        (NowAListWithAReset, "'balance' has type dict in the snapshot but list in the class"),
        (NowANumber, "'balance' has type dict in the snapshot but int in the class"),
    ],
)
def test_changed_attribute_is_reported_and_restored_unchanged(version, text, caplog):
    upgraded = version()
    upgraded.restore(io.BytesIO(Original().snapshot()))

    (warning,) = caplog.messages
    assert text in warning and version.__name__ in warning and "add a class version" in warning
    assert upgraded.balance == {"ann": 100}


def stamp(owner):
    owner.stamped = True


class Flexible(Replicated):
    shared = []  # noqa: RUF012
    default = 1

    def __init__(self):
        self.owner = None
        self.latest = ()
        self.total = 0
        self.temporary = 1
        self.literal = self.either = self.chosen = None

    @command
    def change(self):
        self.owner, self.latest = "ann", ["a"]
        self.total += 0.5
        self.default += 1
        self.created = {}
        self.literal = {}
        self.either = self.owner or []
        self.chosen = self.owner if self.total else []
        self.shared.append(1)
        del self.temporary
        stamp(self)


class Dynamic(Replicated):
    @command
    def change(self):
        setattr(self, "ann".upper(), 1)


@pytest.mark.parametrize("kind", [Flexible, Dynamic])
def test_attributes_that_commands_create_or_replace_are_not_reported(kind, caplog, monkeypatch):
    monkeypatch.setattr(Flexible, "shared", [])
    source, target = kind(), kind()
    target.snapshot()
    source.change()
    target.restore(io.BytesIO(source.snapshot()))

    assert caplog.messages == []
    assert vars(source).items() <= vars(target).items()


def test_added_attribute_is_not_reported(caplog):
    class Extended(Original):
        def __init__(self):
            super().__init__()
            self.limits = {}

    Extended().restore(io.BytesIO(Original().snapshot()))
    assert caplog.messages == []


def test_annotations_may_use_names_that_are_undefined_at_run_time():
    class Basket(Replicated):
        items: Undefined[str]  # noqa: F821

        @command
        def fill(self, items: Undefined[str], count: int = 1) -> Basket: ...  # noqa: F821

        @query
        def content(self) -> undefined.Items: ...  # noqa: F821

    def read(basket: Undefined): ...  # noqa: F821

    assert encode_call(Basket.fill, ["a"]) == encode_call(Basket.fill, items=["a"], count=1)
    assert not _needs_no_argument(read)
    assert ("command", "fill", 2) in class_elements(Basket.__pyraft_schema__)
