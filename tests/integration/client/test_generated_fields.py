"""``Client.call_once`` with pydantic models that generate an ID or a time."""

import pickle
from datetime import UTC, datetime
from uuid import UUID, uuid4

import pytest

from pyraft import Client, KeyReusedError, Log, Replicated, Sessions, command
from pyraft.server import Server
from pyraft.store._retries.call_keys import REPEAT, REUSED, KnownKey
from pyraft.store.domain.calls import decode_call, encode_once, encode_once_forms, pack_typed
from pyraft.store.versions import COMPARED_IDS, raise_version
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.ports import free_addresses

pytestmark = pytest.mark.quick

pydantic = pytest.importorskip("pydantic")
Field = pydantic.Field

KEY = UUID(int=1)


def new_labels():
    return ["new", KEY.hex]


class Audit(pydantic.BaseModel):
    at: datetime = Field(default_factory=lambda: datetime.now(UTC))
    note: str = ""


class Line(pydantic.BaseModel):
    item: str
    count: int = 1
    tags: list[str] = Field(default_factory=list)
    labels: list[str] = Field(default_factory=new_labels)


class Order(Line):
    id: UUID = Field(default_factory=uuid4)
    token: str = Field(default_factory=lambda: uuid4().hex)
    audit: Audit = Field(default_factory=Audit)


class Shop(Replicated, types=[Audit, Line, Order]):
    count = 0

    @command
    def place(self, order):
        self.count += 1
        return self.count


def record(value):
    return decode_call(encode_once("ann", KEY, Shop.place, value)).key


def resent_order():
    """Return the same generated values each time, as a task that was stored with its model has."""
    order = Order(item="tea")
    order.__dict__.update(id=KEY, token="t")
    order.audit.__dict__.update(at=datetime(2027, 1, 1, tzinfo=UTC))
    return order


def test_generated_fields_do_not_count_at_any_depth():
    assert record(Order(item="tea")) == record(Order.model_validate_json('{"item": "tea"}'))
    assert len({record({"a": [(Order(item="tea", audit={"note": "n"}),)]}) for _ in "12"}) == 1


def test_fields_that_were_given_assigned_or_changed_in_place_count():
    orders = [Order(item="tea") for _ in range(6)]
    orders[0].id = KEY
    orders[1].tags.append("gift")
    orders[2].labels.append("gift")
    orders[3].audit.note = "gift"
    orders[4].audit.at = datetime(2027, 1, 1, tzinfo=UTC)
    orders += (
        Order(item="jam"),
        Order(item="tea", id=uuid4()),
        Order(item="tea").model_copy(update={"token": "t"}),
    )
    assert len(set(map(record, orders))) == len(orders)


def matches(first, retry):
    return record(first) in [
        decode_call(form).key for form in encode_once_forms("ann", KEY, Shop.place, retry)
    ]


@pytest.mark.parametrize("given", [{}, {"id": KEY}, {"token": "t"}, {"id": KEY, "audit": {"note": "n"}}])
def test_saved_and_loaded_model_is_a_repetition(given):
    first = Order(item="tea", **given)
    assert matches(first, Order.model_validate_json(first.model_dump_json()))
    assert matches([first], [Order(**first.model_dump())])


def test_loaded_model_hides_only_ids_and_times_that_the_first_attempt_has_generated():
    first = Order(item="tea")
    for change in {"item": "jam"}, {"token": "chosen"}, {"labels": []}:
        assert not matches(first, Order(**first.model_dump() | change))
    assert not matches(first, Order(item="tea", id=uuid4()))
    assert not matches(Order(item="tea", id=KEY), Order(**first.model_dump()))
    assert not matches(
        first, Order(item="tea", id=KEY, token=KEY.hex)
    )  # Its audit is new, unlike that of a dump.


def test_stored_hashes():
    """Clusters have stored these, so they must never change."""
    changed = Line(item="tea")
    changed.tags.append("gift")
    given = Order(item="tea", id=KEY, token="t", audit={"at": "2027-01-01T00:00:00Z"})
    assert [record(value)[15:].hex() for value in (Line(item="tea"), changed, given, Order(item="tea"))] == [
        "b6dd4292285fed392e430b064910a1",
        "260907e4ba0dd8ab615f5f58ecab39",
        "45166792bdae2dacc5b4aa20815b42",
        "5eed3afce23bc62af9977457f45e07",
    ]


def test_retry_gets_the_first_result_also_if_an_older_client_has_hashed_the_generated_fields(tmp_path):
    older = decode_call(encode_once("ann", KEY, Shop.place, resent_order()))._replace(
        key=bytes.fromhex("89080ab1d6805d2d26a0086e8493af45166792bdae2dacc5b4aa20815b42")
    )
    peer, port = free_addresses(2)
    options = {"bootstrap": {"a": peer}, "config": config(0.05), "fsm": Shop()}
    with (
        Server(tmp_path, id="a", address=peer, clients=port, **options),
        Client(port, timeout=WAIT_TIMEOUT) as client,
    ):
        assert client.apply(pack_typed(older)).exception() is None
        assert client.call_once("ann", KEY, Shop.place, resent_order()).result() == 1
        first, second = Order(item="tea"), Order(item="tea")
        assert [client.call_once("bob", KEY, Shop.place, each).result() for each in (first, second)] == [2, 2]
        loaded = Order(**first.model_dump())
        assert client.call_once("bob", KEY, Shop.place, loaded).result() == 2
        for caller in "ann", "bob":
            with pytest.raises(KeyReusedError):
                client.call_once(caller, KEY, Shop.place, Order(item="jam")).result()
            with pytest.raises(KeyReusedError):
                client.call_once(caller, KEY, Shop.place, loaded.model_copy(update={"item": "jam"})).result()
        assert client.call_once("eve", KEY, Shop.place, loaded).result() == 3


def send(fsm, value):
    """Send the forms of a request as a client does, and return "ran", REPEAT or REUSED."""
    for form in encode_once_forms("ann", KEY, Shop.place, value):
        try:
            fsm.apply(Log(2, data=form))
        except KnownKey as known:
            if known.kind == REPEAT:
                return REPEAT
        else:
            return "ran"
    return REUSED


def member(version):
    (fsm := Sessions(Shop())).apply(Log(1, extensions=raise_version(version)))
    return fsm


def from_the_cluster(model):
    types = Shop.__pyraft_schema__.types
    return pickle.loads(pickle.dumps(types.decode(types.encode(model), is_result=True)))  # noqa: S301


def dumped(model):
    return type(model).model_validate_json(model.model_dump_json())


@pytest.mark.parametrize("version", [COMPARED_IDS - 1, COMPARED_IDS])
@pytest.mark.parametrize("read", [lambda model: model, from_the_cluster], ids=["new", "stored"])
def test_honest_retries_are_recognized_under_both_rules_and_across_the_change(version, read):
    fsm, first = member(version), Order(item="tea")
    assert send(fsm, read(first)) == "ran"
    for _ in "12":
        assert {send(fsm, each) for each in (read(first), dumped(first), from_the_cluster(first))} == {REPEAT}
        fsm.apply(Log(3, extensions=raise_version(COMPARED_IDS)))


@pytest.mark.parametrize("read", [dumped, from_the_cluster])
@pytest.mark.parametrize(("version", "expected"), [(COMPARED_IDS - 1, REPEAT), (COMPARED_IDS, REUSED)])
def test_request_with_other_ids_than_the_generated_ones_is_refused_from_version_8(read, version, expected):
    fsm = member(version)
    assert [send(fsm, each) for each in (Order(item="tea"), read(Order(item="tea")))] == ["ran", expected]
    assert send(fsm, Order(item="tea")) == REPEAT


def test_two_stored_records_are_different_requests_and_look_unchanged():
    fsm, orders = member(COMPARED_IDS - 1), [Order(item="tea") for _ in "12"]
    stored = [*map(from_the_cluster, orders)]
    assert [send(fsm, each) for each in stored] == ["ran", REUSED]
    assert stored == orders and repr(stored[0].model_fields_set) == "{'item'}"
    assert stored[0].model_dump(exclude_unset=True) == {"item": "tea"}


def test_stored_record_with_the_hash_of_the_ids():
    """Every member must compute this from the entry, so it must never change."""
    send(fsm := member(COMPARED_IDS), resent_order())
    assert fsm.fsm._replicated.keys.records[15:].hex() == "5eed3afce23bc62a61ecff109e766a"
