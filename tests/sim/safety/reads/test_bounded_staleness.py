"""A read with ``max_age`` misses at most the writes of that many seconds, and needs no quorum within them.

| Dimension | Cases |
|---|---|
| The reader | a leader that is then deposed, or a follower that is then cut off |
| Its latest confirmation | prompt, late, or followed by one that failed |
| The time since then | on both sides of ``max_age``, with the machine running or suspended |
| The previous read of the same client | with a lower or a higher ``max_age`` |
"""

from itertools import permutations
from math import inf

import pytest

from pyraft import Config
from pyraft.errors import WrongStateError
from pyraft.raft import RaftInternals
from pyraft.server import Gateway
from tests.support.client_scripts import ClientScript
from tests.support.write_scripts import MOMENT, WriteScript

AGE = 2.0


@pytest.mark.parametrize("is_suspended", [False, True])
@pytest.mark.parametrize("confirmation", ["prompt", "late", "failed"])
@pytest.mark.parametrize("id", ["n1", "n2"], ids=["leader", "follower"])
def test_a_state_is_served_without_a_quorum_only_if_it_is_recent_enough(id, confirmation, is_suspended):
    def is_served(max_age, seen=0):
        return gateway.refresh(max_age, MOMENT, seen).exception(5) is None

    with WriteScript() as (script, n1, _, n3):
        reader = script.servers[id]
        gateway = Gateway(reader.raft, reader.fsm, runtime=reader.raft._runtime)
        if confirmation == "late":
            script.scheduler.hold("fsm", lambda task: task.name.endswith(f"{id}-fsm"))
        script.write(n1, b"old")
        first = gateway.refresh()
        script.run(MOMENT)
        assert first.done() == (confirmation != "late")
        script.isolate(reader)
        if reader is n1:
            script.elect(n3)
        missed = script.write(script.leader(), b"new")
        assert missed.result(0) == 2

        if is_suspended:
            script.freeze(reader)
            script.run(AGE)
            reader.clock.sleep(reader.frozen_clock)
            script.thaw(reader)
        else:
            script.run(AGE)
        if confirmation == "late":
            script.scheduler.unhold("fsm")
        first.result(5)
        if confirmation == "failed":
            assert not is_served(0)
            assert is_served(inf, seen=missed.index)

        assert [is_served(max_age) for max_age in (AGE, 0, 2 * AGE, inf)] == [False, False, True, True]
        assert not is_served(2 * AGE, seen=missed.index)
        assert reader.fsm.commands == [b"old"]
        gateway.close()


def test_a_wrong_state_is_not_served_at_any_age():
    with WriteScript() as (_, _, n2, _):
        gateway = Gateway(n2.raft, n2.fsm, runtime=n2.raft._runtime)
        gateway.refresh().result(1)

        RaftInternals(n2.raft).refusal.set_replay("a result has changed")

        assert all(
            isinstance(gateway.refresh(max_age).exception(5), WrongStateError) for max_age in (AGE, inf)
        )
        gateway.close()


@pytest.mark.parametrize("ages", list(permutations([0, AGE, 60, inf], 2)), ids=str)
def test_reads_that_a_client_queues_together_keep_their_own_max_age(ages):
    with ClientScript(3, 1, Config()) as script:
        script.prepare()
        writer, reader = script.connect(), script.connect(order=[1], follow=False)
        script.call(lambda: writer.put("key", b"old").result())
        script.call(lambda: reader.get("key").result())
        script.partition(script.ids[1])
        script.call(lambda: writer.put("key", b"new").result())
        script.run(AGE)

        script.scheduler.hold("queue", lambda task: "client-reads" in task.name)
        reads = script.call(lambda: {age: reader.get("key", max_age=age) for age in ages})
        script.scheduler.unhold("queue")
        script.run(MOMENT)
        if ages[0] > AGE:
            assert reads[ages[0]].result(0).value == b"old"
        script.heal()
        assert all(read.result(10).value == b"new" for age, read in reads.items() if age <= AGE)
