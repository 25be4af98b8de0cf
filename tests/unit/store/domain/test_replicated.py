"""Tests for Replicated, which turns an application class into a state machine."""

import io
import threading

import msgpack
import pytest

from pyraft import (
    CommandFailedError,
    ConfigError,
    CorruptStoreError,
    FSMFailedError,
    Log,
    Raft,
    Replicated,
    Sessions,
    command,
    query,
)
from pyraft.store import answer_query, check_command, encode_call, read_answer
from pyraft.store._encoding.codec import pack_answer
from pyraft.store.domain.replicated_state import _pack, _unpack
from pyraft.store.extensions import do
from pyraft.testing import SimCluster, check_fsm
from tests.support.ports import free_addresses
from tests.unit.store.logs import state_of


class Accounts(Replicated):
    def __init__(self):
        self.balance = {}
        self.seen = set()
        self.latest = ("nobody", 0)

    @command
    def deposit(self, account: str, amount: int = 1, *, note: str = "") -> int:
        if amount <= 0:
            raise ValueError("nothing to deposit")
        self.balance[account] = self.balance.get(account, 0) + amount
        self.seen.add(account)
        self.latest = (account, amount)
        return self.balance[account]

    @command
    def move(self, source: str, target: str, amount: int):
        self.balance[source] = self.balance.get(source, 0) - amount
        return self.deposit(target, amount)

    @command
    def everything(self):
        return self.balance

    @command
    def spoil(self, how: str):
        if how == "object":
            self.balance["x"] = object()
        elif how == "result":
            return object()
        else:
            self.other = threading.Lock()

    @query
    def total(self) -> int:
        return sum(self.balance.values())

    @query
    def table(self):
        return self.balance

    @query
    def wrong(self):
        return self.deposit("ann")


def apply(fsm, call, index=1, extensions=b""):
    return fsm.apply(Log(index, 1, data=call, extensions=extensions))


DEPOSIT = encode_call(Accounts.deposit, "ann", 5)


def test_replicated_passes_fsm_conformance_check():
    calls = [
        encode_call(Accounts.deposit, account, amount, note="hello")
        for amount in range(-1, 4)
        for account in ("ann", "bob", "ünal", "zoe")
    ]
    check_fsm(
        Accounts,
        [*calls, encode_call(Accounts.move, "bob", "ann", 2), encode_call(Accounts.everything), b"junk"],
    )


def test_call_encoding_is_stable():
    assert msgpack.unpackb(DEPOSIT) == [1, "deposit", ["ann", 5, ""]]
    assert encode_call(Accounts.deposit, amount=5, account="ann") == DEPOSIT
    assert apply(Accounts(), msgpack.packb([1, "deposit", ["ann", 5]])) == 5


def test_exception_becomes_the_commands_result():
    accounts, wrong = Sessions(Accounts()), encode_call(Accounts.deposit, "ann", -5)

    with pytest.raises(ValueError, match="nothing to deposit"):
        apply(accounts, wrong)
    with pytest.raises(CommandFailedError, match="nothing to deposit") as caught:
        read_answer(apply(accounts, wrong, extensions=do()))

    assert caught.value.kind == "ValueError"


def test_result_is_copied_and_unserializable_result_is_reported():
    accounts = Accounts()
    apply(accounts, DEPOSIT)
    before = apply(accounts, encode_call(Accounts.everything))
    apply(accounts, DEPOSIT)

    assert before == {"ann": 5}
    with pytest.raises(CommandFailedError, match="applied, but its result of type object"):
        apply(accounts, encode_call(Accounts.spoil, "result"))


def test_query_path_runs_queries_and_rejects_commands():
    accounts = Sessions(Accounts())
    apply(accounts, DEPOSIT)

    assert read_answer(answer_query(accounts, encode_call(Accounts.total))) == 5
    assert read_answer(answer_query(accounts, encode_call(Accounts.table))) == {"ann": 5}
    for other in (DEPOSIT, b"junk", msgpack.packb([1, "total", [7]]), msgpack.packb([1, "__init__", []])):
        with pytest.raises(CommandFailedError, match="no query with this name and these arguments"):
            read_answer(answer_query(accounts, other))


def test_query_that_calls_command_is_rejected_with_explanation():
    accounts = Accounts()
    apply(accounts, DEPOSIT)

    with pytest.raises(CommandFailedError, match="change the state on this server only"):
        read_answer(answer_query(accounts, encode_call(Accounts.wrong)))
    assert accounts.total() == 5


def test_unsupported_values_are_rejected_on_assignment_or_snapshot():
    accounts = Accounts()

    with pytest.raises(ConfigError, match="other is to be lock"):
        apply(accounts, encode_call(Accounts.spoil, "attribute"))
    apply(accounts, encode_call(Accounts.spoil, "object"))
    with pytest.raises(ConfigError, match="balance in a snapshot: the type object is not supported"):
        accounts.snapshot()


def test_supported_values_survive_snapshot_with_their_types():
    values = [
        None,
        True,
        1.5,
        "ü\ud800",
        b"\xff",
        10**40,
        -(1 << 70),
        (1, (2, [3])),
        {1: {"a"}, (1, 2): frozenset("ab")},
    ]
    one, other = Accounts(), Accounts()
    one.values = values

    other.restore(io.BytesIO(one.snapshot()))

    assert other.values == values
    assert [type(value) for value in other.values] == [type(value) for value in values]


def test_attribute_missing_from_snapshot_is_reset_to_initial_value():
    class Newer(Accounts):
        def __init__(self):
            super().__init__()
            self.closed = []

    old, new = Accounts(), Newer()
    apply(old, DEPOSIT)
    new.closed.append("ann")
    new.restore(io.BytesIO(old.snapshot()))
    new.closed.append("bob")
    new.restore(io.BytesIO(old.snapshot()))

    assert (new.balance, new.closed) == ({"ann": 5}, ["ann"])


def test_direct_command_call_on_served_object_is_rejected():
    accounts = Accounts()
    assert accounts.deposit("ann", 1) == 1  # allowed before the object is served, as in a unit test
    apply(accounts, DEPOSIT)

    with pytest.raises(ConfigError, match="this server only"):
        accounts.deposit("ann", 1)

    assert accounts.total() == 6


def test_direct_command_call_is_rejected_before_first_applied_command():
    with SimCluster(servers=1, seed=1, fsm=Accounts) as cluster:
        server = cluster.leader()
        cluster.run_until(lambda: server.raft.applied_index > 0)
        with pytest.raises(ConfigError, match="this server only"):
            server.fsm.deposit("ann", 1)
        assert cluster.apply(DEPOSIT) == 5


def test_unknown_command_stops_server_with_advice():
    class Older(Replicated):
        pass

    with SimCluster(servers=1, seed=1, fsm=Older) as cluster:
        with pytest.raises(FSMFailedError, match="Upgrade the application on this server") as caught:
            cluster.apply(DEPOSIT)
        assert "deposit" in str(caught.value)
        assert "restore the method" in str(caught.value)


def test_query_sent_as_command_is_rejected_and_not_fatal():
    accounts, question = Accounts(), encode_call(Accounts.total)
    with pytest.raises(CommandFailedError, match="is a @query") as caught:
        apply(accounts, question)
    assert not accounts.is_fatal(caught.value)
    with pytest.raises(ConfigError, match="is a @query"):
        check_command(Sessions(Accounts()), question)
    assert msgpack.unpackb(question) == [1, "total", []]  # the same encoding in every version


def test_mutable_default_is_copied_for_each_call_from_older_client():
    class Tags(Replicated):
        def __init__(self):
            self.of = {}

        @command
        def tag(self, name: str, tags: list = []):  # noqa: B006
            self.of.setdefault(name, tags).append(name)
            return self.of[name]

    one = Tags()
    for name in ("a", "b"):  # calls encoded before the second parameter existed
        assert apply(one, msgpack.packb([1, "tag", [name]])) == [name]


@pytest.mark.parametrize(
    "data", [b"junk", msgpack.packb([1, "deposit"]), msgpack.packb([True, "deposit", ["a"]])]
)
def test_malformed_call_fails_with_bad_command(data):
    with pytest.raises(CommandFailedError) as caught:
        apply(Accounts(), data)
    assert caught.value.kind == "BadCommand"


def test_check_command_rejects_unknown_calls():
    accounts = Sessions(Accounts())

    check_command(accounts, DEPOSIT)
    for wrong in (
        [1, "steal", []],
        [1, "deposit", []],
        [1, "total", []],
        [1, "deposit", ["a", 1, "", 2]],
        [2],
    ):
        with pytest.raises(ConfigError):
            check_command(accounts, msgpack.packb(wrong))


def test_encode_call_rejects_invalid_arguments():
    for wrong in (
        lambda: encode_call(Accounts.deposit),
        lambda: encode_call(Accounts.deposit, "ann", 1, "note"),
        lambda: encode_call(Accounts.deposit, range(3)),
        lambda: encode_call(Accounts().deposit, "ann"),
        lambda: encode_call(Accounts.__init__),
    ):
        with pytest.raises(ConfigError):
            wrong()


def test_invalid_class_is_rejected_at_definition():
    with pytest.raises(ConfigError, match="the state machine needs"):

        class Hides(Replicated):
            @command
            def restore(self, source):
                pass

    with pytest.raises(ConfigError, match="also needs @command or @query"):

        class Unmarked(Accounts):
            def deposit(self, account, amount=1, *, note=""):
                pass

    with pytest.raises(ConfigError, match="Remove async"):

        @command
        async def later(self):
            pass

    with pytest.raises(ConfigError, match="Name each parameter"):

        @command
        def many(self, *arguments):
            pass


def test_replicated_runs_in_simulated_cluster():
    with SimCluster(servers=3, seed=3, fsm=Accounts) as cluster:
        assert [cluster.apply(DEPOSIT) for _ in range(3)] == [5, 10, 15]
        cluster.crash(cluster.leader())
        assert cluster.apply(DEPOSIT) == 20
        cluster.revive_all()
        cluster.check()


def test_state_survives_restart_of_real_server(tmp_path):
    members = {"n1": free_addresses(1)[0]}
    for total in (5, 10):
        with Raft.open(tmp_path, id="n1", address=members["n1"], fsm=Accounts(), bootstrap=members) as raft:
            raft.wait_for_leader(30)
            assert raft.apply(DEPOSIT).result(30) == total
            raft.snapshot().result(30)


def test_snapshot_of_different_fsm_is_rejected():
    with pytest.raises(CorruptStoreError, match="a different state machine"):
        Accounts().restore(io.BytesIO(b"{}"))
    assert state_of(Accounts()) == state_of(Accounts())


class Orders(Replicated):
    """A state machine that references each order from several indexes."""

    def __init__(self):
        self.by_id, self.by_customer = {}, {}
        self.latest = None

    @command
    def place(self, id: int, customer: str):
        order = {"id": id, "items": [], "tags": {"new"}}
        order["in"] = (customer, order["items"])
        self.latest = self.by_id[id] = order
        self.by_customer.setdefault(customer, []).append(order)

    @command
    def add(self, id: int, item: str) -> int:
        self.by_id[id]["items"].append(item)
        self.by_id[id]["tags"].add(item)
        return len(self.latest["items"]) + sum(len(one["in"][1]) for one in self.by_customer["ann"])


def restored(fsm):
    """Return a new instance restored from a snapshot of ``fsm``."""
    other = type(fsm)()
    other.restore(io.BytesIO(state_of(fsm)))
    return other


def test_shared_references_stay_shared_after_restore():
    one = Orders()
    for id in (1, 2):
        apply(one, encode_call(Orders.place, id, "ann"))
    apply(one, encode_call(Orders.add, 1, "pen"))
    other = restored(restored(one))

    for id in (1, 2, 2):
        call = encode_call(Orders.add, id, "ink")
        assert apply(one, call) == apply(other, call)

    assert state_of(one) == state_of(other)
    assert other.latest == one.latest


@pytest.mark.nightly
def test_large_set_survives_snapshot():
    large = {bytes(100 << 20)}  # exceeds msgpack's default buffer limit
    one = Accounts()
    one.seen = large

    assert restored(one).seen == large


def test_shared_references_are_compatible_with_older_versions():
    one = Orders()
    apply(one, encode_call(Orders.place, 1, "ann"))
    magic, state = state_of(one).split(b"\n", 1)
    older = _unpack(state)  # as older versions decode it
    order = {"id": 1, "items": [], "tags": {"new"}, "in": ("ann", [])}
    assert older.pop("(places)")
    assert older == {"by_id": {1: order}, "by_customer": {"ann": [order]}, "latest": order}

    other = (
        Orders()
    )  # Restore the snapshot of an older server that applied more commands and kept the unknown attribute.
    older["latest"] = None
    older["(places)"] = _unpack(state)["(places)"]
    other.restore(io.BytesIO(magic + b"\n" + _pack(older)))
    assert vars(other) == {**vars(one), "latest": None}


def test_self_referential_state_is_rejected():
    one = Accounts()
    one.balance["all"] = one.balance

    with pytest.raises(ConfigError, match="cannot store the attribute balance in a snapshot"):
        one.snapshot()


class UnusualAttributes(Replicated):
    """A state machine that keeps state in slots and class attributes as well as in ``__dict__``."""

    __slots__ = ("slot",)
    __transient__ = ("cache",)
    of_class, prices, cache = [], {"tea": 2}, {}

    def __init__(self):
        self.slot = []
        self.draft = "first"

    @command
    def change(self, word: str):
        self.slot.append(word)
        self.of_class.append(word)
        self.cache[word] = object()
        self.helper = word
        if word == "done":
            del self.draft

    @query
    def look(self):
        return [self.slot, self.of_class, self.prices, self.helper, getattr(self, "draft", None)]

    def helper(self):
        """Do nothing. An instance attribute shadows this method."""


def read_state(odds):
    return read_answer(answer_query(odds, encode_call(UnusualAttributes.look)))


def test_slots_and_class_attributes_are_part_of_state(monkeypatch):
    monkeypatch.setattr(UnusualAttributes, "of_class", [])  # as in a fresh process
    one = UnusualAttributes()
    apply(one, encode_call(UnusualAttributes.change, "pen"))
    before, there = state_of(one), read_state(one)
    apply(one, encode_call(UnusualAttributes.change, "done"))
    after, then = state_of(one), read_state(one)
    assert there == [["pen"], ["pen"], {"tea": 2}, "pen", "first"]
    assert then == [["pen", "done"], ["pen", "done"], {"tea": 2}, "done", None]

    monkeypatch.setattr(UnusualAttributes, "of_class", [])
    monkeypatch.setattr(UnusualAttributes, "prices", {"tea": 3})  # a new version changed the class attribute
    other = UnusualAttributes()
    other.restore(io.BytesIO(after))
    assert read_state(other) == [*then[:2], {"tea": 3}, *then[3:]]
    assert state_of(other) == after
    other.restore(io.BytesIO(before))
    assert read_state(other) == [*there[:2], {"tea": 3}, *there[3:]]


def test_restore_reverts_changes_to_class_attributes(monkeypatch):
    monkeypatch.setattr(UnusualAttributes, "of_class", [])
    one = UnusualAttributes()
    empty = state_of(one)
    apply(one, encode_call(UnusualAttributes.change, "pen"))

    one.restore(io.BytesIO(empty))

    assert (one.of_class, one.slot) == ([], [])


def test_unserializable_element_is_not_blamed_on_its_list():
    with pytest.raises(CommandFailedError, match="result of type list contains a value that cannot"):
        read_answer(pack_answer([object()]))
