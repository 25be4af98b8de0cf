"""Durability, order and linearizable reads, across the cases that the code distinguishes.

| Dimension | Cases |
|---|---|
| The state machine | one command at a time, in batches, on disk, inside ``Sessions`` |
| The writer's role before and after | leader or follower, then leader or follower |
| The number of commands | on both sides of the batch limit and of the limit on requests in flight |
| The source of the entries | the cache, or the store |
| The end of the first leader | a partition, a clean stop, a crash, or a power loss on all servers |
| The moment of that end | a step of the scheduler between the call and the last result |
"""

from itertools import product
from random import Random

import pytest

from pyraft import BatchingFSM, Sessions
from pyraft.runtime.limits import Limits
from tests.support.disk_recorder import DiskRecorder
from tests.support.read_scripts import PATHS, ReadScript
from tests.support.write_scripts import MOMENT, Journal, WriteScript, is_leading

BATCH, IN_FLIGHT = 3, 2
COUNTS = 1, BATCH, BATCH + 1, BATCH * IN_FLIGHT, BATCH * IN_FLIGHT + 1
UNCACHED = Limits(fsm_read_bytes=1, recent_entries=1, chunk_entries=1, window_bytes=1)


class Batching(Journal, BatchingFSM):
    def apply_batch(self, logs):
        return [Journal.apply(self, log) for log in logs]


class OnDisk(DiskRecorder):
    commands = property(lambda self: self.applied)


class WithSessions(Sessions):
    commands = property(lambda self: self.fsm.commands)


KINDS = {
    "plain": Journal,
    "batching": Batching,
    "on disk": OnDisk,
    "sessions": lambda: WithSessions(Journal()),
}


def end_leadership(script, end):
    n1, *followers = script.servers.values()
    if end == "partition":
        script.isolate(n1)
        return
    if end == "stop":
        script.stop(n1)
    stopped = [n1, *followers] if end == "power loss" else [n1]
    for server in stopped:
        script.crash(server, power_loss=end == "power loss")
    for server in stopped:
        script.restart(server)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("end", ["partition", "stop", "crash", "power loss"])
@pytest.mark.parametrize(("writer", "successor"), [*product(["n1", "n2"], ["n1", "n2"]), ("n2", "n3")])
def test_acknowledged_writes_survive_once_and_in_order_and_every_read_has_them(writer, successor, end, kind):
    def submit(prefix):
        futures = {}
        for number in range(count):
            command = b"%s%d" % (prefix, number)
            futures[command] = script.submit(script.servers[writer], command, forward=forwards)
        return futures

    def read_everywhere():
        known = {command for command, future in writes.items() if future.done() and not future.exception()}
        return [(known, server.raft.read(lambda fsm: [*fsm.commands])) for server in servers]

    rng = Random(f"{writer} {successor} {end} {kind}")
    count, forwards = rng.choice(COUNTS), writer != "n1" or rng.random() < 0.5
    settings = {"max_append_entries": BATCH, "max_inflight_appends": IN_FLIGHT}
    with WriteScript(fsm=KINDS[kind], **settings) as (script, *servers):
        script.use_limits(rng.choice([Limits(), UNCACHED]))
        scheduler = script.scheduler
        started, writes = scheduler.steps, submit(b"settled")
        script.until(lambda: all(future.done() for future in writes.values()))
        step = scheduler.steps + rng.randint(1, scheduler.steps - started)
        writes |= submit(b"interrupted")
        scheduler.wait_until(lambda: scheduler.steps >= step, script.now + MOMENT)

        end_leadership(script, end)
        reads = read_everywhere()
        if end == "partition" and successor == "n1":
            script.isolate()
        for candidate in script.servers[successor], *servers[1:]:  # The first may lack entries.
            if not is_leading(candidate):
                script.campaign(candidate)
            if is_leading(candidate):
                break
        writes[b"new term"] = script.write(script.leader(), b"new term", forward=True)
        reads += read_everywhere()
        script.run(MOMENT)

        script.isolate()
        script.until(lambda: all(read.done() for _, read in reads), 100)
        journal = script.finish()
        assert {b"settled0", b"new term"} <= {*journal}
        for known, read in reads:
            assert known <= {*read.result()} and read.result() == journal[: len(read.result())]


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("held", ["fsm", "main", "read"])
@pytest.mark.parametrize("reader", ["n1", "n2", "n3"], ids=["deposed", "elected", "follower"])
def test_a_read_after_a_change_of_leader_is_fresh_although_a_thread_of_its_member_lags(reader, held, path):
    with ReadScript(5, path) as script:
        script.begin()
        script.hold(f"{reader}-{held}")
        reads = script.read_all(reader)  # Later reads must not share the confirmation of these.
        if reader != "n1":
            script.write("n1")
        if reader == "n2" and held == "main":
            script.release("n2-main")
        script["n1"].leadership_transfer("n2")
        if (reader, held) == ("n1", "main"):
            script.servers["n1"].clock.leap(1.0)
            script.elect("n2", "n3", "n4", "n5")
        script.settle()
        assert script.current_leader().id == "n2"
        reads += script.read_all(reader)
        script.write("n4", forward=True)
        reads += script.read_all(reader)
        script.finish()
        assert reads[-1].value == script.values[-1]
