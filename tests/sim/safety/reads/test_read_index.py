"""A read index covers every acknowledged write, and a read waits until the state machine has applied it."""

import pytest

from pyraft.core.state.leadership import Leadership
from tests.support.read_scripts import PATHS, READS, ROUNDS, TIMEOUT, calls, streams


def elect_with_a_stale_commit_index(cluster):
    """Elect n2, which does not know that the latest write is committed, and keep it from committing."""
    index = cluster.write("n1")
    cluster.crash("n1", power_loss=True)
    cluster.hold("n2-repl-*")
    cluster.elect("n2", "n3")
    assert cluster["n2"].commit_index == index - 1


@pytest.mark.parametrize("path", PATHS)
def test_new_leader_serves_no_read_before_its_first_commit(script, path):
    cluster = script(3, path)
    elect_with_a_stale_commit_index(cluster)
    reads = cluster.read_all("n2")
    cluster["n2"].verify_leader().result(TIMEOUT)  # These heartbeats also open the pipelines.
    cluster.settle()
    reads += cluster.read_all("n2") + cluster.read_all("n3")
    cluster.hold("n2-fsm", "n3-fsm")
    cluster.release("n2-repl-*")
    cluster.read("n2")
    cluster.release("n2-fsm", "n3-fsm")
    assert all(read.is_done for read in reads)


def test_first_commit_does_not_validate_a_round_that_began_before_it(script):
    cluster = script()
    cluster.write("n1")
    cluster.hold("n2-repl-*", "n2-beat-n3")
    cluster.elect("n2", "n3")
    cluster.read("n2")
    cluster["n2"].verify_leader().result(TIMEOUT)  # This heartbeat opens the pipeline to n1.
    cluster.settle()
    cluster.hold(streams("n2", "n1"), "n2-fsm")
    cluster.read("n2")
    cluster.release("n2-repl-*")
    assert cluster["n2"].commit_index == cluster["n2"].last_index
    cluster.release(streams("n2", "n1"))
    cluster.finish()


@pytest.mark.parametrize("slot", ["commit_index", "is_readable"])
@pytest.mark.parametrize(
    ("path", "reader", "thread"), [("lease", "n2", "n2-user"), ("direct", "n3", calls("n2", "n3"))]
)
def test_first_commit_does_not_validate_an_index_taken_before_it(
    script, monkeypatch, path, reader, thread, slot
):
    cluster = script(3, path)
    elect_with_a_stale_commit_index(cluster)
    cluster.hold("n2-fsm", "n3-fsm")
    cluster.pause_after_loading(monkeypatch, Leadership, slot, thread)
    cluster.read(reader)
    cluster.release("n2-repl-*")
    cluster.scheduler.unhold(thread)
    cluster.settle()
    cluster.finish()


def test_late_first_commit_does_not_confirm_the_deferred_reads(script):
    cluster = script(3, "regular")
    cluster.hold(streams("n2"))
    cluster.elect("n2", "n3")
    assert cluster["n2"].commit_index < cluster["n2"].last_index
    cluster.depose("n1", "n3")
    cluster.read("n2")
    cluster.release(streams("n2"))
    assert cluster["n2"].commit_index == cluster["n2"].last_index
    cluster.finish()


@pytest.mark.parametrize("path", PATHS)
def test_read_waits_for_the_state_machine(script, path):
    cluster = script(3, path)
    cluster.read("n3")
    cluster.hold("n1-fsm", "n3-fsm")
    cluster.write("n2", forward=True)
    reads = cluster.read_all("n1") + cluster.read_all("n3")
    cluster.release("n1-fsm", "n3-fsm")
    assert all(read.is_done for read in reads)


@pytest.mark.parametrize("path", PATHS)
def test_each_waiting_read_waits_for_its_own_index(script, path):
    cluster = script(3, path)
    cluster.read("n3")
    cluster.hold(streams("n3"), "n1-fsm")
    cluster.servers["n3"].fsm_delay = 0.001
    for _ in range(2):
        cluster.write("n2", forward=True)
        cluster.read_all("n3")
    cluster.finish()


@pytest.mark.parametrize("path", ROUNDS)
def test_read_does_not_get_the_index_of_the_round_in_flight(script, path):
    cluster = script(4, path)
    cluster.read("n2")
    round_in_flight = streams("n2") if path == "direct" else "n1-beat-*"
    cluster.hold(round_in_flight, "n1-fsm", "n2-fsm", streams("n1", "n4"))
    # The entry is sent before the first read, so its acknowledgments commit it without confirming that read.
    cluster.hold(streams("n1", "n3"))
    written = cluster["n3"].apply(b'["k0", ["put", "later"]]', forward=True)
    cluster.settle()
    earlier = cluster.read("n1")
    cluster.release(streams("n1", "n3"), streams("n1", "n4"))
    written.result(0)
    cluster.values.append("later")
    assert not earlier.is_done
    cluster.read("n1")
    cluster.read("n2")
    cluster.release(round_in_flight)
    cluster.finish()


@pytest.mark.parametrize("path", PATHS)
def test_restarted_single_voter_serves_no_read_before_it_has_replayed_its_log(script, path):
    cluster = script(1, path)
    cluster.write("n1")
    cluster.hold("n1-main")
    cluster.restart("n1")
    cluster.read_all("n1", READS)
    cluster.finish()
