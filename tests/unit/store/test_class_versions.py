"""The class version of a ``Replicated`` object, and its migration."""

from decimal import Decimal
from io import BytesIO

import pytest

from pyraft import CommandFailedError, ConfigError, Log, Replicated, command
from pyraft.fsm import capture_digest
from pyraft.store import check_command, encode_call, encode_migration
from pyraft.testing import check_fsm
from tests.support.shop import TEA, CompatibleShopV2, Shop, ShopV2

CALLS = [encode_call(kind.place, TEA) for kind in (Shop, Shop, ShopV2, ShopV2)]
LOG = [Log(index, 1, data=call, appended_at=index) for index, call in enumerate(CALLS, 1)]


class ShopV3(ShopV2, version=3, previous=ShopV2):
    def migrate(self, old):
        self.total = old.total * 2


class WithoutHistory(ShopV2, version=2, previous=None): ...


def replay(fsm, logs, snapshot=None):
    if snapshot is not None:
        fsm.restore(BytesIO(snapshot))
    for log in logs:
        fsm.apply(log)
    return fsm


def assert_stops(fsm, text, logs, snapshot=None):
    with pytest.raises(Exception, match=text) as raised:
        replay(fsm, logs, snapshot)
    assert fsm.is_fatal(raised.value)


@pytest.mark.parametrize("applied", [0, 1, 2])
def test_migration_runs_at_the_same_index_after_any_old_snapshot(applied):
    upgraded = replay(ShopV2(), LOG[applied:], replay(Shop(), LOG[:applied]).snapshot())

    assert (upgraded.migrated_at, upgraded.revenue(), len(upgraded.orders)) == ([3], 10, 4)
    assert not hasattr(upgraded, "cents")
    assert upgraded.snapshot() == replay(ShopV2(), LOG).snapshot()


def test_new_code_is_indistinguishable_from_old_code_until_the_migration():
    old, new = replay(Shop(), LOG[:2]), replay(ShopV2(), LOG[:2])

    assert new.snapshot() == old.snapshot()
    assert capture_digest(new)() == capture_digest(old)()
    assert new.revenue() == 5


def test_old_backup_is_migrated_again():
    shop = replay(ShopV2(), LOG)
    replay(shop, [], replay(Shop(), LOG[:1]).snapshot())
    assert shop.revenue() == Decimal("2.5")

    assert shop.apply(Log(9, data=encode_migration(ShopV2))) == 2
    assert (shop.total, shop.migrated_at) == (Decimal("2.5"), [9])


def test_versions_are_migrated_in_order():
    shop = replay(ShopV3(), [*LOG[:2], Log(3, data=encode_call(ShopV3.place, TEA))])
    assert (shop.revenue(), shop.migrated_at) == (Decimal("12.5"), [3])


def test_old_code_stops_at_a_newer_entry_or_snapshot():
    assert_stops(Shop(), "the log has class version 2.*Upgrade the application", LOG)
    assert_stops(Shop(), "the snapshot has class version 2", [], replay(ShopV2(), LOG).snapshot())
    with pytest.raises(ConfigError, match="class version 2"):
        check_command(Shop(), CALLS[2])


def test_class_without_its_predecessor_stops_at_an_older_entry_or_snapshot():
    assert_stops(WithoutHistory(), "the log has class version 1.*previous=", LOG)
    assert_stops(WithoutHistory(), "the snapshot has class version 1", [], Shop().snapshot())
    assert replay(WithoutHistory(), LOG[3:], replay(ShopV2(), LOG[:3]).snapshot()).total == 10


def test_older_caller_is_rejected_unless_the_class_is_compatible():
    late = Log(5, data=CALLS[0])
    shop = replay(ShopV2(), LOG)
    with pytest.raises(CommandFailedError, match="ClassVersionTooOld"):
        shop.apply(late)

    assert shop.total == 10
    assert replay(CompatibleShopV2(), [*LOG, late]).total == Decimal("12.5")


def test_failing_migration_stops_the_server():
    class Broken(ShopV2, version=2, previous=Shop):
        def migrate(self, old):
            raise KeyError("typo")

    assert_stops(Broken(), "Broken.migrate failed.*typo", LOG)


def test_released_log_and_snapshot_are_migrated():
    class Old(Replicated):
        def __init__(self):
            self.count = 0

        @command
        def add(self, amount):
            self.count += amount

    class New(Replicated, version=2, previous=Old):
        def __init__(self):
            self.amounts = []

        def migrate(self, old):
            self.amounts = [old.count]

    snapshot = b"pyraft-replicated-1\n\x81\xa5count\x05"
    logs = [Log(1, data=b"\x93\x01\xa3add\x91\x02"), Log(2, data=encode_migration(New))]
    assert replay(New(), logs, snapshot).amounts == [7]


def test_upgrade_passes_the_conformance_check():
    check_fsm(ShopV2, CALLS)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"version": 0}, "positive integer"),
        ({"version": 2}, "needs previous="),
        ({"version": 2, "previous": Shop}, "must define migrate"),
        ({"version": 1, "compatible_with": 2}, "between 1 and 1"),
        ({"types": [object]}, "may contain dataclasses"),
    ],
)
def test_invalid_class_arguments_are_rejected(arguments, text):
    with pytest.raises(ConfigError, match=text):

        class Invalid(Replicated, **arguments): ...


@pytest.mark.parametrize("is_restored", [False, True])
def test_attributes_that_are_defined_on_the_class_are_migrated(is_restored):
    def define():
        class First(Replicated):
            total = 0
            names = []  # noqa: RUF012
            pending = []  # noqa: RUF012

            @command
            def add(self, name):
                self.total += 1
                self.names.append(name)
                self.pending.append(name)

            @command
            def flush(self):
                self.pending.clear()

        class Second(First, version=2, previous=First):
            pending = ["new default"]  # noqa: RUF012

            def migrate(self, old):
                pass

        return First, Second

    first, second = define()
    fsm = replay(second(), [Log(1, data=encode_call(first.add, "ann"))])
    if is_restored:
        fsm = replay(define()[1](), [], fsm.snapshot())
    replay(fsm, [Log(2, data=encode_call(first.flush)), Log(3, data=encode_migration(second))])

    for copy in fsm, replay(define()[1](), [], fsm.snapshot()):
        assert (copy.total, copy.names, copy.pending) == (1, ["ann"], ["new default"])
