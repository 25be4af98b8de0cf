"""An application's mistakes in the use of ``Leases`` are reported, and do not end its threads."""

from datetime import timedelta
from math import inf, nan

import pytest

from pyraft import ConfigError, Leases, RaftError
from pyraft.testing.sim_kv import encode_command
from tests.support.banks import Bank
from tests.support.lease_scripts import CONFIG, TTL

ARGUMENTS = {
    "ttl": TTL,
    "holders": lambda fsm: fsm.data,
    "expire": lambda name: encode_command(name, ("get",)),
}


def raising(error):
    def function(*_):
        raise error

    return function


def assert_reported_once(cluster, errors):
    assert cluster.problems(cluster.first) == [
        f"leases cannot expire; see the log of {cluster.first.id} for the error"
    ]
    assert len(errors) == 1
    assert "failed to expire a lease" in errors[0]


@pytest.mark.parametrize(
    ("holders", "kind"),
    [
        (raising(KeyError("a bug")), KeyError),
        (raising(SystemExit()), SystemExit),
        (lambda fsm: None, TypeError),
    ],
    ids=["it raises", "it exits", "it returns None"],
)
def test_a_failure_of_holders_fails_the_renewals_and_is_reported(cluster, holders, kind):
    errors, leases = cluster.collect_errors(), cluster.leases[cluster.first.id]
    leases._holders = holders
    cluster.run(TTL / 2)

    assert isinstance(cluster.renew_lease(cluster.first, "a").exception(TTL), kind)
    assert_reported_once(cluster, errors)
    assert isinstance(cluster.renew_lease(cluster.others[0], "a").exception(TTL), RaftError)

    leases._holders = cluster.holders
    assert cluster.holds(cluster.first)
    cluster.until_expired()
    cluster.run(0.1)
    assert not cluster.problems(cluster.first)


def test_a_problem_that_has_passed_is_cleared_although_no_lease_expires(cluster):
    errors = cluster.collect_errors()
    cluster.before_holders = raising(KeyError("a bug"))
    cluster.run(TTL / 5)
    assert_reported_once(cluster, errors)
    cluster.before_holders = lambda: None

    for _ in range(5):
        assert cluster.holds(cluster.first)
        cluster.run(TTL / 2)

    assert not cluster.problems(cluster.first)


def test_a_problem_ends_with_the_leadership(cluster):
    cluster.collect_errors()
    cluster.leases[cluster.first.id]._holders = raising(KeyError("a bug"))
    cluster.run(TTL / 5)
    assert cluster.problems(cluster.first)
    cluster.move_to(cluster.others[0])
    cluster.run(TTL / 5)

    assert not cluster.problems(cluster.first)


def test_holders_that_are_not_strings_are_reported_and_do_not_expire(cluster):
    """``renew("7")`` cannot match the holder 7, so every such lease would end."""
    errors = cluster.collect_errors()
    cluster.leases[cluster.first.id]._holders = lambda fsm: {7}
    cluster.run(1.5 * TTL)

    assert cluster.decided == []
    assert_reported_once(cluster, errors)


@pytest.mark.parametrize("collect", [list, set, dict.fromkeys, iter], ids=lambda each: each.__name__)
def test_holders_may_return_any_iterable(cluster, collect):
    cluster.join("b")
    cluster.leases[cluster.first.id]._holders = lambda fsm: collect(cluster.holders(fsm))

    renewals = [cluster.renew_lease(cluster.first, name) for name in "bcaa"]

    assert [each.result(TTL) for each in renewals] == [True, False, True, True]
    cluster.until_expired()


@pytest.mark.parametrize(
    "expire",
    [
        raising(KeyError("a bug")),
        raising(SystemExit()),
        lambda: "a string",
        lambda: bytes(CONFIG.max_command_bytes + 1),
        lambda: b"a command for which apply raises",
    ],
    ids=["it raises", "it exits", "it returns a str", "it is too large", "apply raises"],
)
def test_a_failing_expiry_is_reported_and_holds_up_no_other(cluster, expire):
    cluster.restore_holders(["before", "a", "after"])
    errors, leases = cluster.collect_errors(), cluster.leases[cluster.first.id]
    working = leases._expire
    leases._expire = lambda name: expire() if name == "a" else working(name)
    cluster.run(1.3 * TTL)
    assert cluster.listed() == ["a"]

    for _ in range(3):
        cluster.run(0.7 * TTL)
        assert_reported_once(cluster, errors)
    assert cluster.holds(cluster.first)

    leases._expire = working
    cluster.until_expired()
    cluster.run(0.1)
    assert not cluster.problems(cluster.first)


def test_invalid_arguments_are_refused_and_leave_the_member_usable(start):
    raft = start(1).leader().raft
    for ttl in (0, -1, nan, inf, True, None, "10", timedelta(0)):
        with pytest.raises(ConfigError, match="ttl must be a positive number"):
            Leases(raft, **ARGUMENTS | {"ttl": ttl})
    for name in ("holders", "expire"):
        with pytest.raises(ConfigError, match="must be functions"):
            Leases(raft, **ARGUMENTS | {name: {}})
    with pytest.raises(ConfigError, match="must return the encoded command"):
        Leases(raft, **ARGUMENTS | {"expire": Bank.pay})

    leases = Leases(raft, **ARGUMENTS | {"ttl": timedelta(seconds=5)})

    with pytest.raises(ConfigError, match="already has Leases"):
        Leases(raft, **ARGUMENTS)
    for name in (b"a", 7, None):
        with pytest.raises(TypeError, match="name must be a str"):
            leases.renew(name)
    assert leases.renew("a").result(5) is False
