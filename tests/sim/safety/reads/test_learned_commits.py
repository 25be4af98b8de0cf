"""No heartbeat, read index or forwarding response makes a follower apply an entry that is later overwritten."""

import pytest

from tests.support.read_scripts import DOOMED, PATHS, TIMEOUT, streams


def strand_entries_on_n2(cluster, count):
    cluster.partition(["n1", "n2"])
    for _ in range(count):
        cluster["n1"].apply(DOOMED)
    cluster.settle()
    assert cluster["n2"].last_index == cluster["n3"].last_index + count


@pytest.mark.parametrize(
    "stranded", [1, 2, 3], ids=["below the index", "up to the index", "beyond the index"]
)
def test_new_leader_commits_no_entry_that_it_has_not_matched(script, stranded):
    cluster = script(5)
    strand_entries_on_n2(cluster, stranded)
    cluster.hold("n3-repl-n[12]", "n3-beat-n[12]")
    cluster.depose("n3", "n4", "n5")
    cluster.heal()
    cluster.release("n3-beat-n[12]")
    for id in ("n1", "n2"):
        assert cluster[id].leader_id == "n3"
        cluster.read_all(id)
    cluster.finish()


def test_match_of_a_shorter_prefix_commits_no_later_entry(script):
    cluster = script(5, max_append_entries=1)
    shared = cluster.write("n1")
    strand_entries_on_n2(cluster, 3)
    cluster.hold("n3-repl-n2", "n3-beat-n2", streams("n2", "n3"))
    cluster.depose("n3", "n4", "n5")
    cluster.partition(["n1"])
    cluster.release("n3-repl-n2", "n3-beat-n2")
    assert cluster["n2"]._node.context.verified == (cluster["n3"].term, shared)
    cluster.read_all("n2")
    cluster.finish()


def test_forwarding_response_commits_no_entry_of_an_earlier_leader(script):
    cluster = script(5)
    strand_entries_on_n2(cluster, 4)
    cluster.hold("n3-repl-n2", "n3-beat-n2")
    index = cluster.depose("n3", "n4", "n5")
    cluster.partition(["n1"])
    cluster.release("n3-beat-n2")
    forwarded = cluster["n2"].apply(b'["other", ["put", "a"]]', forward=True)
    cluster.settle()
    assert cluster["n3"].commit_index == index + 1
    cluster.finish()
    forwarded.result(TIMEOUT)


@pytest.mark.parametrize("path", PATHS)
def test_matched_entry_beyond_the_commit_index_stays_uncommitted(script, path):
    cluster = script(5, path)
    cluster.write("n1")
    cluster.partition(["n1", "n2"])
    cluster["n2"].apply(DOOMED, forward=True)
    cluster.settle()
    cluster.heal()  # Heartbeats pass again, but the pipelines that lost the entry stay broken.
    assert cluster["n2"].last_index > cluster["n1"].commit_index
    read = cluster.read("n2")
    cluster.run(0.2 * TIMEOUT)  # the longest interval between heartbeats
    cluster.settle()
    assert read.is_done


def test_leader_of_three_gives_no_index_beyond_its_commit_index(script):
    cluster = script()
    cluster.hold(streams("n[23]"))
    cluster["n1"].apply(DOOMED)
    cluster.settle()
    assert cluster.read("n2").is_done


def test_read_index_commits_no_entry_beyond_itself(script):
    cluster = script(5)
    cluster.delay_responses("n1")
    cluster["n1"].barrier()
    cluster.settle()
    # The doomed entry is sent before the barrier commits, so its request does not announce that commit.
    strand_entries_on_n2(cluster, 1)
    cluster.hold(streams("n2"))
    cluster.heal()
    cluster.deliver_responses("n1")
    assert cluster["n2"].commit_index < cluster["n1"].commit_index < cluster["n2"].last_index
    read = cluster.read("n2")
    cluster.run(0.03)
    cluster.settle()
    assert read.is_done


@pytest.mark.usefixtures("without_admissions")
def test_learned_commit_of_the_catch_up_target_enables_voting(script):
    cluster = script(4)
    cluster.wipe("n2")
    cluster.hold(streams("n1", "n[34]"), "n1-repl-n[34]")
    barrier = cluster["n1"].barrier()  # It is still uncommitted when n2 receives it.
    cluster.settle()
    cluster.restart("n2")
    cluster.run_until(lambda: cluster["n2"].last_index == cluster["n1"].last_index, 5 * TIMEOUT)
    cluster.hold(streams("n2", "n1"), "n1-repl-n2")
    cluster.release(streams("n1", "n[34]"), "n1-repl-n[34]")
    assert cluster["n2"].commit_index < barrier.result(0)
    cluster["n2"].read_index().result(TIMEOUT)
    cluster.depose("n3", "n2", "n4")
