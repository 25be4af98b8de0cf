"""Fixtures for the comparisons with hashicorp/raft."""

import pytest

from tests.support.clusters import STABLE_TIMEOUT, Cluster, config


@pytest.fixture
def trio():
    with Cluster(settings=config(STABLE_TIMEOUT)) as made:
        made.start()
        made.leader()
        yield made
