"""The class version of a ``Replicated`` object, and its migration."""

from dataclasses import dataclass
from decimal import Decimal
from io import BytesIO
from typing import ClassVar

import pytest

from pyraft import CommandFailedError, ConfigError, Configuration, Log, Replicated, command, command_context
from pyraft._fsm.capabilities import capture_digest
from pyraft.fsm import UpdateNeededError
from pyraft.store import Sessions, check_command, encode_call, encode_migration, extensions
from pyraft.store._sessions.dispatch import differences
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

    assert_stops(Broken(), "migration to version 2 of Broken failed.*typo", LOG)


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


class Wallet(Replicated):
    balance = 0

    @command
    def deposit(self, amount):
        self.balance += amount

    @property
    def dollars(self):
        return self.balance

    def describe(self):
        return f"${self.balance}"


class WalletV2(Wallet, version=2, previous=Wallet, compatible_with=1):
    RATE = 100
    COINS: ClassVar = [1, 5]

    def __init__(self):
        self.history = []
        self.notes = []

    def migrate(self, old):
        self.balance = old.balance * self.RATE
        self.history.append(self.balance)

    @property
    def dollars(self):
        return self.balance // self.RATE

    def describe(self):
        return f"${self.balance // self.RATE}"


DEPOSIT = Log(1, data=encode_call(Wallet.deposit, 5))


def test_local_reads_see_the_state_before_the_migration():
    wallet = replay(WalletV2(), [DEPOSIT])
    assert (wallet.balance, wallet.dollars, wallet.describe()) == (5, 5, "$5")
    assert (wallet.COINS, wallet.RATE, vars(wallet)) == ([1, 5], 100, {"balance": 5})
    backup = wallet.snapshot()

    wallet.apply(Log(2, data=encode_migration(WalletV2)))
    assert (wallet.balance, wallet.dollars, wallet.describe()) == (500, 5, "$5")

    wallet.remark = "newer than the backup"
    replay(wallet, [], backup)
    assert wallet.balance == 5
    assert not hasattr(wallet, "remark")


def test_local_read_that_needs_the_migration_fails():
    shop, wallet = replay(ShopV3(), LOG[:2]), replay(WalletV2(), [DEPOSIT])
    for fsm, name in (shop, "orders"), (shop, "migrated_at"), (wallet, "history"), (wallet, "notes"):
        with pytest.raises(CommandFailedError, match=f"MigrationPending.*{name}.*encode_migration"):
            getattr(fsm, name)


def test_new_cluster_shows_the_initial_state():
    shop = ShopV2()
    shop.store_configuration(1, Configuration())
    assert (shop.orders, shop.total) == ({}, 0)


def test_slots_are_read_before_and_after_the_migration():
    @dataclass(slots=True)
    class Slotted(Replicated, version=2, previous=Wallet, compatible_with=1):
        balance: int = 0

        def migrate(self, old):
            self.balance += 1

    wallet = replay(Slotted(), [DEPOSIT])
    assert wallet.balance == 5
    wallet.apply(Log(2, data=encode_migration(Slotted)))
    assert replay(Slotted(), [], wallet.snapshot()).balance == 6


def test_new_apply_override_does_not_reach_the_older_state():
    class Clearing(CompatibleShopV2):
        def apply(self, log):
            self.orders.clear()
            self.total += 1
            return super().apply(log)

    assert replay(Clearing(), LOG[:2]).snapshot() == replay(Shop(), LOG[:2]).snapshot()


@pytest.mark.parametrize("hook", ["session_ended", "set_limit", "store_configuration"])
def test_hooks_run_on_the_version_that_holds_the_state(hook):
    class First(Replicated):
        def __init__(self):
            self.calls = []

    class Second(First, version=2, previous=First):
        def migrate(self, old):
            pass

    setattr(First, hook, lambda self, *_: self.calls.append(1))
    setattr(Second, hook, lambda self, *_: self.calls.append(2))
    sessions = Sessions(Second())
    for index in 10, 20:
        sessions.apply(Log(index, extensions=extensions.open_session(10)))
        sessions.apply(Log(index + 1, extensions=extensions.end_session(index)))
        sessions.apply(Log(index + 2, extensions=extensions.set_limit("calls", 1)))
        sessions.store_configuration(index + 3, Configuration())
        if index == 10:  # Only the hook has changed the state, which a read must not miss.
            with pytest.raises(CommandFailedError, match="still has class version 1"):
                _ = sessions.fsm.calls
        sessions.apply(Log(index + 4, data=encode_migration(Second)))

    assert sessions.fsm.calls == [1, 2]


def derive(self, old):
    self.cents = old.balance * 100


def nested(self, old):
    (lambda: self.history.clear())()


def decorate(function):
    return lambda *args: function(*args)


@pytest.mark.parametrize("function", [WalletV2.migrate, derive, nested, decorate(derive)])
def test_inherited_migration_is_rejected(function):
    class Second(Wallet, version=2, previous=Wallet):
        migrate = function

    with pytest.raises(ConfigError, match=r"Third inherits.*migrate = Second\.migrate"):

        class Third(Second, version=3, previous=Second): ...


def test_declared_repetition_replays_a_migration_that_was_inherited():
    class Third(WalletV2, version=3, previous=WalletV2):
        migrate = WalletV2.migrate

    class Variant(Third, version=3, previous=WalletV2): ...

    assert replay(Variant(), [DEPOSIT, Log(2, data=encode_migration(Third))]).balance == 50_000


@pytest.mark.parametrize("base", [object, Replicated])
def test_migration_of_a_common_base_may_be_inherited_once(base):
    class Common(base):
        migrate = derive

    class Second(Common, Wallet, version=2, previous=Wallet): ...

    with pytest.raises(ConfigError, match=r"migrate = Second\.migrate"):

        class Third(Common, Wallet, version=3, previous=Second): ...


def test_empty_migration_may_be_inherited():
    class Second(Wallet, version=2, previous=Wallet):
        def migrate(self, old):
            pass

    class Third(Second, version=3, previous=Second): ...

    class Fourth(Third, version=4, previous=Third):
        def migrate(self, old):
            """Keep the state."""

    class Fifth(Fourth, version=5, previous=Fourth): ...

    assert replay(Fifth(), [DEPOSIT, Log(2, data=encode_migration(Fifth))]).balance == 5


def test_layout_leaves_out_a_type_that_only_a_class_variable_names():
    @dataclass
    class Rate:
        percent: int

    @dataclass
    class Item:
        rates: ClassVar[tuple[Rate, ...]] = ()
        name: str

    class Catalog(Replicated):
        rates: ClassVar[tuple[Rate, ...]] = ()
        items: list[Item]

    assert Catalog.__pyraft_schema__.layout() == ["Item(name)"]


@pytest.mark.parametrize("inherits", [True, False])
def test_apply_override_of_the_older_version_runs_until_the_migration(inherits):
    class First(Replicated):
        def __init__(self):
            self.applied = 0

        def apply(self, log):
            result = super().apply(log)
            self.applied += 1
            return result

        @command
        def stamp(self) -> int:
            return command_context().now.year

    class Second(First if inherits else Replicated, version=2, previous=First):
        def migrate(self, old):
            self.applied = old.applied

    old, new = First(), Second()
    for fsm in old, new:
        fsm.apply(Log(1, data=encode_call(First.stamp), appended_at=10**9))
    assert new.snapshot() == old.snapshot()
    new.apply(Log(2, data=encode_migration(Second)))
    assert new.applied == 1 + inherits


def test_renamed_attribute_is_refused_and_a_deleted_one_is_not_new():
    class Old(Replicated):
        def __init__(self):
            self.items, self.draft = [1], ""

        @command
        def publish(self):
            del self.draft

    class New(Replicated):
        def __init__(self):
            self.rows, self.draft = [], ""

    snapshot = replay(Old(), [Log(1, data=encode_call(Old.publish))]).snapshot()
    for fsm in New(), Sessions(New()):
        with pytest.raises(UpdateNeededError, match=r"hides stored data.*adds \['rows'\].*`items = None`"):
            fsm.restore(BytesIO(snapshot))

    New.items = None
    new = replay(New(), [], snapshot)
    assert (new.items, differences(new)) == ([1], [])


@pytest.mark.parametrize("place", [None, command(lambda self, item, required: None)])
def test_compatible_call_that_the_migrated_class_cannot_run_is_rejected(place):
    class Changed(ShopV2, version=2, previous=Shop, compatible_with=1): ...

    Changed.place = place
    shop = replay(Changed(), [*LOG[:2], Log(3, data=encode_migration(Changed))])
    with pytest.raises(CommandFailedError, match="ClassVersionTooOld") as raised:
        shop.apply(Log(4, data=CALLS[0]))

    assert not shop.is_fatal(raised.value)
    assert_stops(shop, "has no command", [Log(5, data=CALLS[2])])
