"""§5.6: broadcast time << election timeout << mean time between failures, and the settings that follow."""

import random

import pytest

from pyraft import Config, ConfigError
from pyraft.core.rules.timing import backoff_delay, check_quorum_deadline, heartbeat_interval


def test_default_timeouts_satisfy_the_timing_requirement():
    config = Config()

    assert config.leader_lease_timeout <= config.heartbeat_timeout <= config.election_timeout
    assert config.commit_timeout < config.heartbeat_timeout


def test_election_timeout_below_heartbeat_timeout_is_rejected():
    with pytest.raises(ConfigError, match="election_timeout=0.9 is less than heartbeat_timeout=1"):
        Config(election_timeout=0.9)


def test_leader_lease_timeout_above_heartbeat_timeout_is_rejected():
    with pytest.raises(ConfigError, match="leader_lease_timeout=1.1 is greater than heartbeat_timeout=1"):
        Config(leader_lease_timeout=1.1)


@pytest.mark.parametrize("timeout", [0.005, 0.3, 1.0, 60.0])
def test_at_least_five_heartbeats_fit_into_the_heartbeat_timeout(timeout):
    rng = random.Random(timeout)

    assert all(5 * heartbeat_interval(timeout, rng) <= timeout for _ in range(100))


def test_backoff_grows_exponentially_up_to_a_limit():
    waits = [backoff_delay(failures, maximum=0.5) for failures in range(10)]

    assert waits == [0.0, 0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5, 0.5]
    assert backoff_delay(10_000, maximum=0.5) == 0.5


# Check quorum: how long a leader keeps its role without hearing from a quorum


@pytest.mark.parametrize(
    ("contacts", "ends"),
    [
        ([10.0], 10.5),
        ([10.0, 3.0], 3.5),
        ([10.0, 3.0, 1.0], 3.5),
        ([10.0, 9.0, 3.0, 1.0], 3.5),
        ([10.0, 9.0, 8.0, 1.0, 0.0], 8.5),
    ],
    ids=["one server", "two", "three", "four", "five"],
)
def test_lease_starts_at_the_oldest_contact_of_the_most_recent_quorum(contacts, ends):
    assert check_quorum_deadline(contacts, lease=0.5) == ends
    assert check_quorum_deadline(contacts[::-1], lease=0.5) == ends


def test_lease_without_voters_never_expires():
    assert check_quorum_deadline([], lease=0.5) == float("inf")
