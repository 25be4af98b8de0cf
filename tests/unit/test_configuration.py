"""Tests for validating configurations and tracking the latest and the committed one."""

import pytest

from pyraft.configuration import Configuration, Server, Suffrage, check_configuration
from pyraft.core.rules.membership import Configurations
from pyraft.errors import ConfigError
from tests.support.nodes import voters

A, B, C = voters("s1"), voters("s1", "s2"), voters("s1", "s2", "s3")


# -- checks --


@pytest.mark.parametrize(
    ("servers", "why"),
    [
        ([], "no voter"),
        ([Server("n1", "a:1", Suffrage.NONVOTER)], "no voter"),
        ([Server("n1", "a:1", Suffrage.STAGING)], "no voter"),
        ([Server("", "a:1")], "empty ID"),
        ([Server("n1", "")], "empty address"),
        ([Server("n1", "a:1"), Server("n1", "a:2")], "duplicate ID n1"),
        ([Server("n1", "a:1"), Server("n2", "a:1")], "n1 and n2 have the same address a:1"),
        ([Server("n1", "a:1"), Server("n2", "a:2", "voter")], "suffrage of n2 must be .* got 'voter'"),
        ([Server("n1", "a:1"), Server("n\udcff", "a:2")], "id .* cannot be encoded as UTF-8"),
        ([Server("n1", "a:1"), Server("n2", "\ud800:2")], "address .* cannot be encoded as UTF-8"),
        ([Server("n1", "a" * 2**20)], "has 1048576 characters"),
        ([("n1", "a:1")], "must be a Server"),
        ([Server(1, "a:1")], "with a str ID and address"),
    ],
)
def test_invalid_configuration_is_rejected(servers, why):
    with pytest.raises(ConfigError, match=why):
        check_configuration(Configuration(servers))


@pytest.mark.parametrize("nonsense", [{"n1": "a:1"}, None, "n1"])
def test_wrong_type_is_rejected_with_example(nonsense):
    with pytest.raises(ConfigError, match="Configuration.of_voters"):
        check_configuration(nonsense)


def test_single_voter_is_valid():
    check_configuration(voters("n1"))


def test_only_voters_vote():
    configuration = Configuration(
        [Server("n1", "a"), Server("n2", "b", Suffrage.NONVOTER), Server("n3", "c", Suffrage.STAGING)]
    )

    assert [s.id for s in configuration.voters] == ["n1"]
    assert [configuration.is_voter(name) for name in ("n1", "n2", "n3", "n4")] == [True, False, False, False]


def test_find_matches_id_not_address():
    assert C.find("s2") == Server("s2", "s2")
    assert C.find("a:1") is None


# -- latest and committed configuration (dissertation §4.1) --


def test_latest_configuration_is_initially_empty():
    assert Configurations().latest == Configuration()


def test_configuration_takes_effect_when_appended():
    now = Configurations().with_appended(A, 1)

    assert (now.latest, now.latest_index) == (A, 1)
    assert (now.committed, now.committed_index) == (Configuration(), 0)


def test_configuration_is_committed_with_its_entry():
    appended = Configurations(A, 1, A, 1).with_appended(B, 5)

    assert appended.with_commit(4) is appended
    assert appended.with_commit(5) == Configurations(B, 5, B, 5)
    assert appended.with_commit(9) == Configurations(B, 5, B, 5)


def test_truncation_restores_committed_configuration():
    appended = Configurations(A, 1, A, 1).with_appended(B, 5)

    assert appended.with_truncation(6) is appended
    assert appended.with_truncation(5) == Configurations(A, 1, A, 1)
    assert appended.with_truncation(2) == Configurations(A, 1, A, 1)


def test_second_change_implies_first_is_committed():
    # A leader appends a change only after the previous one commits, so truncation reverts to that one.
    now = Configurations(A, 1, A, 1).with_appended(B, 5).with_appended(C, 9)

    assert now.with_truncation(9) == Configurations(B, 5, B, 5)


def test_truncating_bootstrap_entry_leaves_empty_configuration():
    assert Configurations().with_appended(A, 1).with_truncation(1) == Configurations()


def test_committing_twice_changes_nothing():
    now = Configurations().with_appended(A, 1).with_commit(1)

    assert now.with_commit(1) is now
    assert now.with_commit(7) is now
