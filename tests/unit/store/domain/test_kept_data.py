"""A snapshot of a ``Replicated`` object keeps its data, or else the class or the snapshot is refused."""

import io
import re
import sys

import pytest

from pyraft import ConfigError, CorruptStoreError, Log, Replicated, Sessions
from pyraft._fsm.capabilities import capabilities_of
from pyraft.fsm import UpdateNeededError
from pyraft.store import encode_call, encode_migration
from pyraft.store._sessions.dispatch import try_migration
from pyraft.store.domain.calls import pack_migration
from pyraft.testing import check_fsm
from tests.support.class_shapes import ODD_TYPES, define, generate, steps, used


def restored(shop, snapshot):
    shop.restore(io.BytesIO(snapshot))
    return shop


# A name that is callable on the class

REGISTER = {"init": "self.register = Till()", "step": "self.register.cents += n\nreturn self.register.cents"}
CREATED_LATER = "if n > 1:\n    self.register = Till(n)"


@pytest.mark.parametrize("name", ["register", "mro", "total"])
@pytest.mark.parametrize("earlier", [(), (7,)], ids=["new", "used"])
def test_value_with_the_name_of_something_callable_is_restored(name, earlier):
    parts = {key: text.replace("register", name) for key, text in REGISTER.items()}
    kind = define(**parts, body="def total(self): ...")
    assert steps(restored(used(kind, *earlier), used(kind, 500).snapshot()), 20) == [520]


@pytest.mark.parametrize(
    "parts", [REGISTER, {"init": "self.register = 0", "step": "self.register = Till(n)"}]
)
def test_digest_covers_such_an_attribute_under_a_label_that_earlier_releases_never_give(parts):
    shop, other = used(kind := define(**parts), 500), used(kind, 7)
    assert restored(kind(), shop.snapshot()).digest()() == shop.digest()() != other.digest()()
    assert "+register" in shop._digest_schema().split()


@pytest.mark.parametrize("earlier", [(), (7,)], ids=["new", "used"])
def test_snapshot_of_an_earlier_release_gives_such_an_attribute_its_initial_value(earlier):
    shop = restored(used(define(**REGISTER), *earlier), b"pyraft-replicated-1\n\x81\xa5sales\x01")
    assert (shop.sales, shop.register.cents) == (1, 0)


def test_restore_removes_such_an_attribute_if_it_was_created_later():
    kind = define(CREATED_LATER)
    assert vars(restored(used(kind, 2), used(kind, 1).snapshot())) == {"sales": 1}


@pytest.mark.parametrize("earlier", [(), (1,)], ids=["new", "used"])
def test_such_an_attribute_stays_deleted(earlier):
    kind = define("if n > 1:\n    del self.register", init="self.register = Till()")
    shop = restored(used(kind, *earlier), used(kind, 2).snapshot())
    assert vars(shop) == {"sales": 1}
    assert restored(shop, used(kind, 1).snapshot()).register.cents == 0


def test_restore_leaves_an_unchanged_value_in_place_as_earlier_releases_do():
    kind = define("return self.register is SHARED", init="self.register = SHARED", before="SHARED = Till()")
    assert steps(restored(kind(), b"pyraft-replicated-1\n\x81\xa5sales\x01"), 1) == [True]


def test_wrapped_method_survives_a_restore():
    kind = define(
        "return self.double(n)", "def double(self, n): return 2 * n", "self.double = lru_cache(self.double)"
    )
    shop = used(kind, 1)
    shop.apply = shop.apply  # As the simulator does.
    assert restored(shop, shop.snapshot()).double.cache_info().currsize == 1


@pytest.mark.parametrize(
    "value", ["threading.Event()", "Till(threading.Event())", "Fraction(n)", "self.step"]
)
def test_such_a_value_that_cannot_be_restored_fails_the_snapshot(value):
    kind = define(f"self.register = {value}", types="Till, TypeCodec(Fraction, str, lambda text: 1 / 0)")
    with pytest.raises(ConfigError, match="undo the changes to register"):
        used(kind, 1).snapshot()


def with_second_version(migrate, **parts):
    after = f"class Shop(Shop, version=2, previous=Shop):\n    def migrate(self, old):\n        {migrate}\n"
    kind = define(**parts, after=after)
    shop, first = kind(), kind.__base__
    return (
        shop,
        lambda n: shop.apply(Log(3, 1, data=encode_call(first.step, n))),
        Log(4, 1, data=encode_migration(kind)),
    )


@pytest.mark.parametrize("parts", [REGISTER, {"step": CREATED_LATER}], ids=["init", "command"])
def test_trial_refuses_a_migration_that_drops_such_an_attribute(parts):
    shop, step, migration = with_second_version("pass", **parts)
    step(500)
    with pytest.raises(UpdateNeededError, match=r"discards the attribute 'register'.*copy it in migrate"):
        try_migration(shop, 2, migration)
    assert b"Till" in shop.snapshot()


def test_migration_that_an_older_member_has_tried_drops_it_as_there(caplog):
    shop, step, migration = with_second_version("pass", **REGISTER)
    step(500)
    with pytest.raises(UpdateNeededError, match=r"`del old.register`"):
        shop.apply(migration)
    shop, step, _ = with_second_version("pass", **REGISTER)
    step(500)
    shop.apply(Log(4, 1, data=pack_migration(2, 4)))
    assert steps(shop, 20) == [20]
    assert "discards the attribute 'register'" in caplog.text


@pytest.mark.parametrize(
    ("migrate", "sold", "kept"),
    [
        ("self.register = old.register", 500, 500),
        ("self.register = Till(old.register.cents + 1)", 500, 501),
        ("vars(self).update(vars(old))", 500, 500),
        ("del old.register", 500, 0),
        ("pass", 0, 0),
    ],
)
def test_trial_accepts_a_migration_that_loses_nothing_silently(migrate, sold, kept):
    shop, step, migration = with_second_version(migrate, **REGISTER)
    step(sold)
    assert try_migration(shop, 2, migration) == []
    shop.apply(migration)
    assert steps(shop, 0) == [kept]


def test_trial_notices_a_plain_attribute_named_register_that_the_new_class_lacks():
    migrate = "pass\n    def __init__(self):\n        self.sales = 0"
    shop, step, migration = with_second_version(
        migrate, init="self.register = []", step="self.register.append(n)"
    )
    step(1)
    with pytest.raises(UpdateNeededError, match="discards the attribute 'register'"):
        try_migration(shop, 2, migration)


# Descriptors

IN_CENTS = """
class InCents:
    def __set__(self, instance, value):
        vars(instance)["price"] = value * 100
"""
PROPERTY = "price = property(lambda self: vars(self)['price'], InCents().__set__)"


@pytest.mark.parametrize("body", ["price = InCents()", PROPERTY], ids=["descriptor", "property"])
@pytest.mark.parametrize("init", ["self.price = 1", ""], ids=["init", "command"])
def test_descriptor_without_a_deleter_is_restored_without_a_second_conversion(body, init):
    shop = used(define("self.price = n", body, init, before=IN_CENTS), 2)
    assert (
        restored(shop, b"pyraft-replicated-1\n\x81\xa5price\xcd\x01\x90").price == 400
    )  # From an earlier release.
    steps(shop, 5)
    assert restored(shop, shop.snapshot()).price == 500


@pytest.mark.parametrize("body", ["price = InCents()", PROPERTY], ids=["descriptor", "property"])
def test_trial_does_not_convert_the_value_of_a_descriptor_again(body):
    parts = {"step": "self.price = n", "body": body, "init": "self.price = 1", "before": IN_CENTS}
    shop, step, migration = with_second_version("assert self.price == old.price == 400", **parts)
    step(4)
    assert try_migration(shop, 2, migration) == []


def test_setter_receives_an_attribute_that_a_new_release_has_turned_into_a_property():
    snapshot = used(define("self.price = n", init="self.price = 1"), 4).snapshot()
    body = "price = property(lambda self: self._price, lambda self, value: setattr(self, '_price', value))"
    assert restored(define("pass", body, "self.price = 1")(), snapshot).price == 4


# frozendict

FROZEN = """
key, shared = frozendict(a=1), []
self.value = [{key: shared, (key, 2): shared}, {frozendict(b=key)}, frozenset({key}), key]
"""
FROZEN_SNAPSHOT = (
    b"pyraft-replicated-1\n\x82\xa5value\x94\x82\x81\xa1a\x01\x90\xc7\x06\x01\x92\x81\xa1a\x01\x02\x90\xc7\x07\x02"
    b"\x81\xa1b\x81\xa1a\x01\xd6\x03\x81\xa1a\x01\x81\xa1a\x01\xa8(places)\x92\xc4\x08\xbch|O\xe8\xd1A\x00\x91\x92"
    b"\x93\xa5value\x00\xc7\x06\x01\x92\x81\xa1a\x01\x02\x93\xa5value\x00\x81\xa1a\x01"
)
"""What an earlier release wrote for that value, and could not restore."""


def test_frozendict_is_restored_but_was_a_dict_outside_a_key_in_earlier_snapshots():
    kind = define(FROZEN, types=None)
    original = used(kind, 1)
    for snapshot, last in (FROZEN_SNAPSHOT, dict), (original.snapshot(), type(original.value[3])):
        value = restored(kind(), snapshot).value
        assert value == original.value
        assert [type(each) for each in value] == [dict, set, frozenset, last]
        first, second = value[0].values()
        assert first is second


def test_nested_frozendicts_keep_what_they_share():
    kind = define("self.items = []\nself.value = (frozendict(a=frozendict(b=self.items)),)", types=None)
    shop = restored(kind(), (original := used(kind, 1)).snapshot())
    assert repr(shop.value) == repr(original.value) and shop.value[0]["a"]["b"] is shop.items


def test_domain_value_named_register_is_not_dropped_for_a_frozendict():
    kind = define("self.register, self.keys = Till(n), {frozendict(a=n)}")
    assert vars(restored(kind(), (original := used(kind, 1)).snapshot())) == vars(original)


def test_list_as_a_key_is_still_reported_as_corruption():
    with pytest.raises(CorruptStoreError):
        restored(define("pass")(), b"pyraft-replicated-1\n\x81\xa5value\x81\x90\x01")


# Data that a snapshot would omit


def with_printed_line(error, **parts):
    """Return the class again, with the line that ``error`` prints in its body."""
    (line,) = re.findall(r"`(__transient__ = .+?)`", str(error))
    return define(**parts | {"body": f"{parts.get('body', '')}\n{line}"})


CHANGES = [
    ("count(1)", "next(X)"),
    ("count(1).__next__", "X()"),
    ("Random(1)", "X.random()"),
    ("defaultdict(list)", "X[n]"),
    ("Counter(a=1)", "X['a'] += n"),
    ("deque([0], maxlen=1)", "X.append(n)"),
    ("deque()", "items = X\nitems.append(n)"),
    ("deque()", "fill(X)"),
    ("deque()", "self.items.append(n)"),
    ("OrderedDict(a=1, b=2)", "X.move_to_end('a')"),
    ("([], [])", "X[1].append(n)"),
    ("([], [])", "for items in X:\n    items.append(n)"),
    ("bytearray()", "X.append(n)"),
    ("SimpleNamespace(a=0)", "X.a += n"),
    ("Till()", "X.cents += n"),
    ("Coupon()", "X._declared += n"),
    ("Tally()", "X.bump()"),
    ("{'a': len}", "X[n] = len"),
    ("0", "Shop.data += n"),
    ("0", "setattr(type(self), 'data', n)"),
    ("Decimal(0)", "type(self).data += n"),
    ("[]", "Shop.data.append(n)"),
    ("[]", "self.__class__.data.append(n)"),
    ("[]", "self.record(n)"),
    ("[]", "fill(Shop.data)"),
    ("[]", "X.append(n)\nreturn size()"),
]
HELPERS = """
class Tally:
    def bump(self):
        self.total = getattr(self, "total", 0) + 1

def fill(items):
    items.append(1)

def size():
    return len(Shop.data)
"""
METHODS = {
    "record": "\n@classmethod\ndef record(cls, n):\n    cls.data.append(n)",
    "self.items": "\n@property\ndef items(self):\n    return self.data",
}


@pytest.mark.parametrize(("value", "change"), CHANGES)
def test_data_in_the_class_body_is_refused_at_the_start_until_it_is_declared(value, change):
    body = f"data = {value}" + "".join(text for name, text in METHODS.items() if name in change)
    parts = {"step": change.replace("X", "self.data"), "body": body, "types": None, "before": HELPERS}
    with pytest.raises(ConfigError, match=r'`__transient__ = \["data"\]`') as refusal:
        capabilities_of(define(**parts)())
    with pytest.raises(UpdateNeededError, match="a restart would reset data of Shop"):
        used(define(**parts), 1)

    kind = with_printed_line(refusal.value, **parts)
    assert vars(restored(kind(), used(kind, 1).snapshot())) == {"sales": 1}


def test_one_line_covers_every_name_and_keeps_the_listed_ones():
    before = (
        "@dataclass\nclass Order:\n    total = 0\n    def __post_init__(self):\n        Order.total += 1\n"
    )
    body = "__transient__ = 'known'\nids, __hidden, known = count(), [], count()"
    step = "Shop.__hidden.append(next(self.ids) + next(self.known))\nShop.new = Order()\nCoupon()._used = 1"
    with pytest.raises(ConfigError) as refusal:
        capabilities_of(define(step, body, types="Order", before=before)())
    assert '`__transient__ = ["Order.total", "_Shop__hidden", "ids", "known", "new"]`' in str(refusal.value)


def test_every_class_version_is_named_at_once():
    after = """
class Next(Shop, version=2, previous=Shop):
    more = count()
    def migrate(self, old): ...
    @command
    def other(self): next(self.more)
Shop = Next
"""
    with pytest.raises(
        ConfigError, match=r'\["ids"\]` in the body of \S+Shop.*\["more"\]` in the body of \S+Next'
    ):
        capabilities_of(define("next(self.ids)", "ids = count()", after=after)())


def test_malformed_declaration_is_refused():
    with pytest.raises(ConfigError, match=r"Shop.__transient__ must be a list of strings, got \[5\]"):
        capabilities_of(define("pass", "__transient__ = [5]")())


@pytest.mark.parametrize(
    "parts",
    [
        {"body": "data = []", "step": "self.data.append(n)"},
        {"body": "data = []", "step": "self.data.append(n)\nself.data = [*self.data]"},
        {"body": "data = {}", "step": "self.data[n] = Till(n)"},
        {"body": "data = Till()", "step": "self.data.cents += n"},
        {"body": "data = 0", "step": "self.data += n\nreturn Shop.data"},
        {"body": "data = []", "init": "self.data = Shop.data", "step": "self.data.append(n)"},
        {"body": "data = count()", "init": "self.data = []", "step": "self.data.append(n)"},
        {"body": "data = deque([1.5, float('nan')])", "step": "len(Shop.data)"},
        {"body": "data = OrderedDict(a=[])", "step": "mine = self.data\nmine = {**mine}\nmine[n] = 1"},
        {"body": "data = Coupon()", "step": "self.data.label", "types": None},
        {"body": "lock = threading.Lock()", "step": "with Shop.lock: pass"},
        {"body": "log = logging.getLogger('shop')", "step": "self.log.debug('sold')"},
        {"body": "data = count()\n@query\ndef read(self): return next(self.data)", "step": "pass"},
        {
            "init": "self.data = Coupon()",
            "step": "self.data._declared += len(self.data.label)",
            "types": "Coupon",
        },
    ],
    ids=lambda parts: parts["step"],
)
def test_saved_data_and_constants_need_no_declaration(parts):
    shop = used(define(**parts), 1)
    steps(restored(shop, shop.snapshot()), 2)
    assert restored(type(shop)(), shop.snapshot()).digest()() == shop.digest()()


@pytest.mark.parametrize(
    ("value", "step"),
    [
        ("[]", "data = self.data\ndata += [n]"),
        ("[]", "data: list = self.data\ndata += range(n)"),
        ("set()", "data = self.data\ndata |= {n}"),
        ("{}", "data = self.data\ndata |= dict(n=n)"),
        ("{'rows': []}", "rows = self.data['rows']\nrows += [each for each in range(n)]"),
    ],
)
def test_augmented_assignment_to_a_variable_changes_only_the_own_copy_of_the_class_body(value, step):
    kind = define(step, f"data = {value}")
    shop, initial = used(kind, 1), define("pass", f"data = {value}").data
    assert kind.data == initial != shop.data
    assert restored(kind(), shop.snapshot()).data == shop.data


@pytest.mark.parametrize("step", ["self.data.append(n)", "heapq.heappush(self.data, n)", "fill(self.data)"])
def test_servers_in_one_process_do_not_share_the_class_body(step):
    kind = define(f"{step}\nreturn len(self.data)", "data = []", before=HELPERS)
    first, second = used(kind, 1, 1), used(kind, 1)
    assert steps(first, 1) + steps(second, 1) == [3, 2]
    assert steps(restored(first, second.snapshot()), 1) + steps(kind(), 1) == [3, 1]
    assert kind.data == []


@pytest.mark.parametrize(
    "parts",
    [
        {"body": "data = other = []", "step": "self.data.append(n)\nreturn len(self.other)"},
        {"body": "data = ALL", "before": "ALL = []", "step": "self.data.append(n)\nreturn len(ALL)"},
        {
            "body": "data = [0]",
            "step": "if 'data' not in vars(self): self.data = []\nself.data.append(n)\nreturn len(self.data)",
        },
    ],
)
def test_no_copy_changes_what_a_command_sees(parts):
    assert steps(define(**parts)(), 1, 1) == [1, 2]


def test_listener_or_client_that_is_added_after_the_start_costs_no_snapshot():
    step = "for listener in self.listeners: listener(n)\nreturn self.client is None"
    shop, heard = used(kind := define(step, "listeners, client = [], None"), 1), []
    kind.listeners.append(heard.append)
    kind.client = io.BytesIO()
    assert steps(restored(shop, shop.snapshot()), 5) == [False]
    assert heard == [5]


def test_declared_cache_is_neither_stored_nor_compared_with_members_that_store_it():
    parts = {"step": "self.cache[n] = 1", "body": "cache = {}"}
    earlier = used(define(**parts), 1)
    label, snapshot = earlier._digest_schema(), earlier.snapshot()
    kind = define(**parts | {"body": "cache = {}\n__transient__ = ['cache']"})

    shop = restored(kind(), snapshot)
    assert shop.digest()() == used(kind, 2).digest()()
    assert b"cache" not in shop.snapshot() and shop._digest_schema() != label


@pytest.mark.parametrize("value", ["threading.Condition()", "threading.Lock()"])
def test_resource_in_init_is_refused_with_a_remedy_that_works(value):
    with pytest.raises(ConfigError, match="another resource in the class body"):
        define("pass", init=f"self.helper = {value}")()
    shop = define("bool(self.helper)", f"helper = {value}")()
    capabilities_of(shop)
    steps(shop, 1)
    assert b"helper" not in shop.snapshot()


def test_declaration_never_drops_an_attribute_of_the_instance():
    kind = define("self.price = n", "price = 1\n__transient__ = ['price']")
    assert vars(restored(kind(), used(kind, 7).snapshot())) == {"sales": 1, "price": 7}


def test_declaration_of_an_attribute_that_init_sets_is_refused_unless_it_is_inherited():
    kind = define("self.price = n", "__transient__ = ['sales']")
    with pytest.raises(ConfigError, match=r"lists sales, .* Define a cache in the class body"):
        capabilities_of(kind())
    capabilities_of(type("Later", (kind,), {})())


@pytest.mark.parametrize(
    ("parts", "text"),
    [
        ({"body": "data = {}", "step": "self.data[n] = SimpleNamespace()"}, "undo the changes to data"),
        ({"body": "data = deque()", "step": "deque.append(self.data, n)"}, "undo the changes to data"),
        (
            {"body": "data = deque()", "step": "deque.append(self.data, self.data)"},
            "undo the changes to data",
        ),
        ({"step": "self.data = [memoryview(b'a')]"}, "a memoryview would be restored as bytes"),
        ({"step": "self.data = [Till(memoryview(b'a'))]"}, "a memoryview would be restored as bytes"),
        ({"step": "self.data = Code(n)", "types": "Code"}, "is not a member of its enum"),
        ({"step": "self.data = Basket()", "types": "Basket"}, "Basket extends a built-in type"),
        ({"step": "self.data = Partial()", "types": "Partial"}, "Partial.missing is missing"),
        (
            {"step": "self.data = Quote(1j)\nself.data.cents = self.data.first.real", "types": "Quote"},
            "Quote.first",
        ),
        (
            {"step": "self.data = Coupon()\nsetattr(self.data, '_used', 1j)", "types": "Coupon"},
            "Coupon._used",
        ),
    ],
)
@pytest.mark.parametrize("depth", [0, 60], ids=["shallow", "deep"])  # Each has its own encoder.
def test_snapshot_that_would_restore_inexactly_fails_but_the_digest_does_not(parts, text, depth):
    init = f"self.deep = Till()\n        for _ in range({depth}): self.deep = Till(self.deep)"
    shop = used(
        define(**parts | {"init": init, "before": ODD_TYPES, "types": f"Till, {parts.get('types', '')}"}), 1
    )
    with pytest.raises(ConfigError, match=f"so the log is kept: .*{text}"):
        shop.snapshot()
    assert shop.digest()()


def test_cached_property_is_computed_again_only_if_a_command_names_it():
    kind = define("self.data = Quote(n)", types="Quote", before=ODD_TYPES)
    shop = used(kind, 1)
    shop.data.cents += shop.data.first
    assert restored(kind(), shop.snapshot()).data.first == 2


def test_undeclared_attribute_of_a_model_is_refused_at_the_start():
    parts = {"init": "self.one = Coupon()", "step": "self.one._used = 'secret'", "types": "Coupon"}
    with pytest.raises(ConfigError, match=r"Coupon._used is not declared") as refusal:
        capabilities_of(define(**parts)())
    assert b"secret" not in used(with_printed_line(refusal.value, **parts), 1).snapshot()


@pytest.mark.parametrize(
    ("init", "types"), [("self.data = (bytearray(),)", None), ("self.data = [bytearray(), Till()]", "Till")]
)
def test_bytearray_keeps_its_type_and_its_references(init, types):
    step = "self.data[0].append(n)\nself.alias = {'k': self.data[0]}\nreturn bytes(self.data[0])"
    kind = define(step, init=init, types=types)
    shop = restored(kind(), used(kind, 1).snapshot())
    assert shop.alias["k"] is shop.data[0]
    assert steps(shop, 2) == [b"\1\2"]


def test_bytearray_may_be_an_attribute_only_if_init_assigns_one():
    kind = define("self.data += bytes([n])\nreturn bytes(self.data)", init="self.data = bytearray()")
    assert steps(restored(kind(), used(kind, 1).snapshot()), 2) == [b"\1\2"]
    with pytest.raises(ConfigError, match="bytearray"):  # A log may contain this failure.
        used(define("self.data = bytearray()"), 1)


def test_mutable_value_with_a_codec_stays_shared():
    kind = define(
        "self.data.append(n)", init="self.data = self.alias = deque()", types="TypeCodec(deque, list, deque)"
    )
    shop = restored(kind(), used(kind, 1).snapshot())
    assert shop.data is shop.alias


def test_codec_still_receives_bytes():
    types = "TypeCodec(Fraction, lambda value: bytearray([int(value)]), lambda data: Fraction(*{data}.pop()))"
    kind = define("self.data = Fraction(n)", types=types)
    assert restored(kind(), used(kind, 3).snapshot()).data == 3


def test_descriptor_of_a_field_does_not_convert_a_restored_value():
    kind = define("self.data = Price(n)", types="Price", before=ODD_TYPES)
    assert restored(kind(), used(kind, 3).snapshot()).data.cents == 300


def test_watch_runs_no_method_of_the_data():
    before = """
calls = []
class Spy:
    def spy(self, *_):
        calls.append(self)
    __repr__ = __eq__ = __len__ = __iter__ = items = values = spy
class Table(Spy, dict): ...
class Rows(Spy, list): ...
"""
    kind = define("list.append(dict.get(self.data, 'a'), n)", "data = Table(a=Rows([Spy()]))", before=before)
    with pytest.raises(ConfigError, match="undo the changes to data"):
        used(kind, 1).snapshot()
    assert len(sys.modules[kind.__module__].calls) == 0


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions], ids=["alone", "in Sessions"])
def test_check_fsm_fails_for_data_that_a_snapshot_would_omit(wrap):
    kind = define("self.rooms[n] = SimpleNamespace()", "rooms = {}")
    with pytest.raises((AssertionError, ConfigError), match=r'__transient__ = \["rooms"\]'):
        check_fsm(lambda: wrap(kind()), [encode_call(kind.step, n) for n in (1, 2, 3)])


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions], ids=["alone", "in Sessions"])
def test_check_fsm_accepts_commands_that_change_only_a_register(wrap, recwarn):
    kind = define("self.sales = 0\nself.register.cents += n", init="self.register = Till()")
    check_fsm(lambda: wrap(kind()), [encode_call(kind.step, n) for n in (1, 2, 3)])
    assert not recwarn.list


# Generated classes


def compare_replay_with_restore(parts):
    try:
        replayed = used(define(**parts), 1, 2)
        snapshot = replayed.snapshot()
    except ConfigError, UpdateNeededError:
        return "refused"
    digest, expected = replayed.digest()(), steps(replayed, 3, 4)
    for earlier in (), (1,):
        shop = restored(used(define(**parts), *earlier), snapshot)
        assert (Replicated.digest(shop)(), steps(shop, 3, 4)) == (digest, expected), parts
    return "kept"


def test_generated_class_is_restored_exactly_or_refused():
    verdicts = [compare_replay_with_restore(generate(seed)) for seed in range(150)]
    assert min(map(verdicts.count, ["kept", "refused"])) >= 30
