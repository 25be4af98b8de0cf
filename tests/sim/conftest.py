"""Fixtures for simulated clusters."""

from __future__ import annotations

import pytest

from pyraft.testing import SimCluster


@pytest.fixture
def start():
    """A function that starts a ``SimCluster``, which is closed when the test ends."""
    clusters = []

    def start_cluster(*args, **kwargs):
        clusters.append(SimCluster(*args, **kwargs))
        return clusters[-1]

    yield start_cluster
    for cluster in clusters:
        cluster.close()
