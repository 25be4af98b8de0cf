"""Run a short single-server session for each installed library. No assertion needs a fast machine."""

import pytest

from benchmarks import peers, sessions, turns
from benchmarks.plan import ONE, Group, arrivals, delayed, forwarded, outstanding, tasks
from benchmarks.results import Results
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


@pytest.mark.slow
@pytest.mark.skipif(not peers.can_delay_syncs(), reason="the delay needs Linux and a C compiler")
def test_no_command_is_faster_than_its_delayed_syncs(tmp_path):
    peers.provide("slow-sync")
    syncs = {"pyraft-lmdb-tcp": 1}
    if peers.is_available("hashicorp"):
        syncs |= {"hashicorp-wal-cached-tcp-tuned": 1, "hashicorp-boltdb-tcp": 2}
    subjects = [SUBJECTS_BY_NAME[name] for name in syncs]
    cases = [arrivals(1), forwarded(arrivals(1))[0]]
    group = Group("smoke", subjects, 2, cases, servers=1, seconds=0.01, warm_up=0, config=FAST_TIMEOUTS)
    results = Results(tmp_path / "run.jsonl", {}, "code")

    assert turns.run(delayed(group, 30), results, tmp_path, print)

    assert len(results.sessions) == 2 * len(syncs)
    for session in results.sessions:
        assert min(each["p50_us"] for each in session.figures.values()) >= 30_000 * syncs[session.subject]
