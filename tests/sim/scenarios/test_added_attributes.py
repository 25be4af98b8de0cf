"""A release adds an attribute to a ``Replicated`` class, and is rolled back."""

from functools import wraps
from random import Random
from types import ModuleType, SimpleNamespace

import pytest

from pyraft import Replicated, Sessions, command
from pyraft.store.domain.edits import same_effect_entries
from tests.support.class_releases import Shops


class Shop(Replicated, types=[]):
    def __init__(self):
        self.total = 0

    @command
    def sell(self):
        self.total += 5
        self.count()

    def count(self): ...


class SetsFields(Shop):
    @command
    def edit(self, name: str):
        setattr(order := SimpleNamespace(), name, 1)
        return order.refunds


class PassesItself(Shop):
    @command
    def describe(self):
        return repr(self)


class SetsAnything(Shop):
    @command
    def put(self, name: str):
        setattr(self, name, 1)


def with_refunds(base):
    class Refunding(base):
        def __init__(self):
            super().__init__()
            self.refunds = {}

        @command
        def refund(self, name: str):
            self.refunds[name] = 5

    return Refunding


def dismissing(base):
    return type(base)("Dismissing", (base,), {"refunds": None, "__module__": __name__})


class Counting(Shop):
    def __init__(self):
        super().__init__()
        self.sales = 0

    def count(self):
        self.sales += 1


def assert_all_equal(cluster):
    result = cluster.verify()
    assert (result.outcome, len(result.digests), cluster.refusing()) == ("equal", 3, [])


def test_rolled_back_member_is_not_mistaken_for_one_that_still_has_the_attribute():
    first, second = Shop, with_refunds(Shop)
    with Shops(first, first, first) as cluster:
        for id, kind in ("n1", second), ("n2", second), ("n3", second), ("n1", first), ("n2", first):
            cluster.deploy(id, kind)
            assert cluster.verify().divergence is None
        cluster.deploy("n3", first)
        assert_all_equal(cluster)


@pytest.mark.parametrize("first", [Shop, SetsFields, PassesItself, dismissing(SetsAnything)])
def test_rolled_back_member_equals_those_that_never_had_the_attribute(first):
    plain = SetsAnything if issubclass(first, SetsAnything) else first
    with Shops(plain, plain, plain) as cluster:
        for id in "n1", "n2":
            cluster.deploy(id, with_refunds(plain))
            cluster.deploy(id, first)
            assert_all_equal(cluster)


@pytest.mark.parametrize("seed", range(3))
def test_random_rollbacks_without_a_manifest(seed):
    """The releases workload lacks this case, because its clusters have ``Sessions``."""
    rng, kinds, upgraded = Random(seed), (Shop, with_refunds(Shop)), set()
    with Shops(Shop, Shop, Shop, seed=seed) as cluster:
        cluster.checker.expects_divergence = False
        ids = rng.choices([*cluster.servers], k=rng.randint(1, 3)) * 2
        for id in rng.sample(ids, len(ids)):
            if rng.random() < 0.7:  # The restart interrupts this verification, at any of its steps.
                cluster.leader().raft.verify_state(1.0).add_done_callback(lambda done: done.exception())
                cluster.run(rng.uniform(0, 0.02))
            upgraded ^= {id}
            cluster.deploy(id, kinds[id in upgraded], is_clean=rng.random() < 0.7)
        assert_all_equal(cluster)


def test_added_statistic_fails_at_the_first_member_even_after_an_earlier_rollback():
    with Shops(Shop, Shop, Shop) as cluster:
        cluster.deploy("n2", with_refunds(Shop))
        cluster.deploy("n2", Shop)
        cluster.deploy("n1", Counting)
        assert (cluster.verify().divergence.members, cluster.refusing()) == (("n1",), ["n1"])
        cluster.deploy("n1", Shop)
        assert_all_equal(cluster)


def test_going_back_also_repairs_a_member_with_a_manifest():
    class Declared(Counting):
        __same_effect__ = tuple(same_effect_entries(Counting.__pyraft_schema__, False).values())

    with Shops(Shop, Shop, Shop, wrap=Sessions) as cluster:
        cluster.run_until(lambda: all(s.fsm.fsm._replicated.manifests for s in cluster.servers.values()))
        cluster.deploy("n1", Declared)
        assert (cluster.verify().divergence.members, cluster.refusing()) == (("n1",), ["n1"])
        cluster.deploy("n1", Shop)
        assert_all_equal(cluster)


class Derived(Shop):
    def __init__(self):
        super().__init__()
        self.voters = 0

    def store_configuration(self, index, configuration):
        self.voters = len(configuration.servers)


class DerivedByRestore(Shop):
    def __init__(self):
        super().__init__()
        self.is_restored = False

    def restore(self, source):
        super().restore(source)
        self.is_restored = True


class Clearing(with_refunds(Shop)):
    def count(self):
        self.refunds.clear()


class CountingInBody(Shop):
    sales = 0

    def count(self):
        if self.total > 5:
            self.sales += 1


@pytest.mark.parametrize(
    ("first", "second"),
    [(Shop, Derived), (Shop, DerivedByRestore), (Shop, Clearing), (CountingInBody, Counting)],
)
def test_harmless_use_of_an_added_attribute_convicts_nobody(first, second):
    with Shops(first, first, first) as cluster:
        for id in cluster.servers:
            cluster.deploy(id, second)
            assert cluster.verify().divergence is None
        assert_all_equal(cluster)


def note(shop, cents):
    shop.last = cents


pricing = ModuleType("pricing")
pricing.note = note


class Pricer:
    def note(self, shop, cents):
        shop.last = cents


def creating(how, cents):
    class ByFunction(Shop):
        def count(self):
            note(self, cents)

    class ByHelper(Shop):
        def count(self):
            Pricer().note(self, cents)

    class BySetattr(Shop):
        def count(self):
            setattr(self, f"last{1}", cents)

    def stamping(method):
        @wraps(method)
        def stamp(self):
            self.last = cents

        return stamp

    class ByDecorator(Shop):
        @stamping
        def count(self): ...

    class ByModule(Shop):
        def count(self):
            pricing.note(self, cents)

    class ByApply(Shop):
        def apply(self, log):
            self.last = cents
            return super().apply(log)

    return locals()[f"By{how}"]


@pytest.mark.parametrize("how", ["Function", "Helper", "Setattr", "Decorator", "Module", "Apply"])
def test_attribute_that_code_creates_is_still_compared_after_a_restart(how):
    with Shops(*[creating(how, 250)] * 3) as cluster:
        for id in cluster.servers:
            cluster.deploy(id, creating(how, 300 if id == "n3" else 250))
        assert cluster.verify().divergence.members == ("n3",)
