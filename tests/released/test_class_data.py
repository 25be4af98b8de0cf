"""Clusters that a release has founded from a backup keep their containers and caches. See make_class_data.py."""

import json
import tarfile
from pathlib import Path

import pytest

from tests.released.make_class_data import KINDS, ROUNDS, TIMEOUT, Cluster


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "archive", sorted(Path(__file__).parent.glob("data/classes/*")), ids=lambda path: path.name
)
def test_state_is_complete_and_new_writes_survive_a_snapshot_and_a_restart(archive, kind, source, tmp_path):
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path, (one for one in tar if one.name.startswith(kind)))  # noqa: S202  (our own)
    recorded = json.loads((tmp_path / kind / "released.json").read_text())
    folder, rounds = (tmp_path / kind, ROUNDS) if source == "directory" else (tmp_path / "new", ROUNDS[:1])

    with Cluster(kind, folder) as cluster:
        if source == "backup":
            cluster.rafts[1].found(tmp_path / kind / "backup").result(TIMEOUT)
        assert cluster.states() == [recorded[source]] * 3
        if cluster.servers:
            assert [repr(cluster.add(name)) for name in rounds] == recorded["results"][: len(rounds)]
            assert cluster.states() == [recorded[source]] * 3
            assert cluster.servers[0].fsm.cluster_version >= recorded["cluster_version"]
        cluster.add("new")
        (after,) = set(cluster.states())
        cluster.rafts[0].snapshot().result(TIMEOUT)

    assert "'new'" in after
    with Cluster(kind, folder) as cluster:
        assert cluster.states() == [after] * 3
        assert len(set(cluster.rafts[0].verify_state(TIMEOUT).result().digests.values())) == 1
        assert [raft.status().changed_replay for raft in cluster.rafts] == [None] * 3
