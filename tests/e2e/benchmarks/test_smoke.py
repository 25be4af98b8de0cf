"""Run a short single-server session for each installed library. No assertion depends on timing."""

import pytest

from benchmarks import peers, sessions
from benchmarks.plan import ONE, Group, outstanding, tasks
from benchmarks.subjects import SUBJECTS_BY_NAME

CASES = [ONE, tasks(4), outstanding(64)]
FAST_TIMEOUTS = {"heartbeat_timeout": 0.4, "election_timeout": 0.4, "leader_lease_timeout": 0.4}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["pyraft-lmdb-tcp", "hashicorp-wal-tcp-tuned", "hashicorp-boltdb-grpc", "pysyncobj-journal-tcp"]
)
def test_load_session_completes(name, tmp_path):
    subject = SUBJECTS_BY_NAME[name]
    if not peers.is_available(subject.library):
        pytest.skip("this peer is not built; run make bench-peers")
    group = Group("smoke", [subject], 1, CASES, servers=1, seconds=0.05, warm_up=0.02, config=FAST_TIMEOUTS)

    metrics = sessions.load(group, subject, 0, tmp_path)

    expected = {case.name for case in CASES if subject.library in case.libraries}
    assert metrics.keys() == expected
    assert all("failed" not in each for each in metrics.values())
    assert metrics["one"]["p50_us"] <= metrics["one"]["p999_us"]
