"""The earlier names of the key-value store's API keep working."""

import msgpack

from pyraft.store import Grant, Lending, Loan, SemaphoreInfo, Store, commands
from pyraft.store.extensions import do
from tests.unit.store.logs import feed


def test_both_names_of_a_command_encode_the_released_verb():
    assert commands.enqueue("q", b"x") == commands.stock("q", b"x") == msgpack.packb([1, "stock", "q", b"x"])
    assert commands.acquire("q") == commands.take("q") == msgpack.packb([1, "take", "q", 0, b""])
    assert commands.release("q", 2) == commands.back("q", 2) == msgpack.packb([1, "back", "q", 2])
    assert commands.ack("q", 2) == commands.done("q", 2) == msgpack.packb([1, "done", "q", 2])


def test_grants_can_be_read_under_both_names():
    store = Store()
    feed(store, (commands.acquire("lock", 1), do(7, 1)))

    assert store.grants(7) == store.loans(7) == [Grant("lock", 1, 1, b"", 1)]
    assert store.granted() == store.lent() == 1
    assert type(store.grants(7)[0]) is Loan
    assert type(store.busiest()[0]) is SemaphoreInfo is Lending


def test_a_full_snapshot_is_flagged_under_both_names():
    store = Store()
    feed(store, commands.add("a"), commands.add("b"))
    full, incremental = store.changes(None), store.changes(1)

    assert (full.is_full, full.is_whole) == (True, True)
    assert (incremental.is_full, incremental.is_whole) == (False, False)
