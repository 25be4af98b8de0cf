"""A list of several pages shows the state at one log index."""

import pytest

from pyraft import Config
from pyraft.client.recipes import listing
from pyraft.store._encoding.codec import pack, unpack
from pyraft.testing import Violation
from tests.fuzz.service.actors import KeyUser, Reader
from tests.fuzz.service.cluster import ServiceCluster
from tests.fuzz.thresholds import lowered


class ListingCluster(ServiceCluster):
    _roles = (Reader, KeyUser, KeyUser)


def run(seed, edit=lambda read: read):
    """Check the lists of a reader beside two writers, and return the reads that it has sent."""
    reads = []

    def relay(attempt):
        if attempt.request.target.startswith("/v1/read"):
            fields = unpack(attempt.request.body)
            reads.extend(fields[3])
            attempt.request.body = pack([*fields[:3], [*map(edit, fields[3])], *fields[4:]])
        return attempt.send()

    with lowered(["gateway"]), ListingCluster(3, seed, Config()) as cluster:
        cluster.leader()
        for _ in range(3):
            cluster.client(rate=30, keys=8, burst=3)
        link = cluster.actors[0].link
        link.proxies["relay"], link.request_delay = relay, 0.1
        cluster.run(3)
        cluster._stop_actors(30)
        assert max(len(read.found) for read in cluster.records.reads) > 2 * listing._PAGE_ROWS
    return reads


@pytest.mark.parametrize("seed", [1, 2])
def test_lists_beside_writers_are_states_that_existed(seed):
    assert any("all" in read for read in run(seed))


def test_the_checker_detects_a_list_that_is_joined_from_pages():
    with pytest.raises(Violation, match="matches no state"):
        run(1, edit=lambda read: read[:5])
