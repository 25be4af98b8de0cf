"""Durability, order and linearizable reads, across the cases that the code distinguishes.

| Dimension | Cases |
|---|---|
| The state machine | one command at a time, in batches, on disk, inside ``Sessions`` |
| The writer's role before and after | leader or follower, then leader or follower |
| The number of commands | on both sides of the batch limit and of the limit on requests in flight |
| The source of the entries | the cache, or the store |
| The end of the first leader | a partition, a clean stop, a crash, or a power loss on all servers |
| The moment of that end | a step of the scheduler between the call and the last result |
| The voters | one to five, of which the fastest minority is lost |
| How a member gets a state | entries, a replay, its own snapshot, or the leader's snapshot |
| The first copy of a retried command | applied, stored without a commit, or lost |
"""

from functools import partial
from itertools import product
from random import Random

import pytest

from pyraft import BatchingFSM, Log, Sessions
from pyraft.runtime.limits import Limits
from pyraft.store import read_answer
from pyraft.store.extensions import do, open_session
from tests.support.disk_recorder import DiskRecorder
from tests.support.read_scripts import PATHS, ReadScript
from tests.support.write_scripts import MOMENT, Journal, WriteScript, entries_from, is_leading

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


@pytest.mark.parametrize("is_leader_slow", [False, True])
@pytest.mark.parametrize("forward", [False, True])
@pytest.mark.parametrize("size", range(1, 6))
def test_a_write_survives_a_power_loss_and_the_loss_of_the_fastest_minority(size, forward, is_leader_slow):
    with WriteScript(size) as (script, *servers):
        by_speed = servers[::-1] if is_leader_slow else servers
        for rank, server in enumerate(by_speed, 1):
            script.slow_disk(server, rank * MOMENT)
            server.disk.survival_probability = 0.0
        written = script.submit(servers[1 % size if forward else 0], b"a", forward)
        script.until(written.done)
        assert written.result() == 1

        for server in servers:
            script.crash(server, power_loss=True)
            script.slow_disk(server, 0)
        survivors = by_speed[(size - 1) // 2 :]
        for server in survivors:
            script.restart(server)
        for candidate in survivors[::-1]:
            if not script.current_leader():
                script.campaign(candidate)
        assert script.leader().raft.read(lambda fsm: fsm.commands).result(5) == [b"a"]


def compact(script, server):
    """Leave a leader with a snapshot and without the entries before it, even in its cache."""
    server.raft.snapshot().result(5)
    script.run(MOMENT)
    script.restart(server)
    script.elect(server)


@pytest.mark.parametrize("kind", ["plain", "batching", "on disk"])
@pytest.mark.parametrize("source", ["entries", "replay", "own snapshot", "leader's snapshot"])
@pytest.mark.parametrize("fault", [None, "hold response", "lose request"])
def test_a_session_applies_commands_once_and_in_order_when_a_new_leader_gets_retries(fault, source, kind):
    def send(server, *numbers):
        logs = [Log(0, 0, data=b"%d" % number, extensions=do(session, number)) for number in numbers]
        futures = [server.raft.apply_log(log) for log in logs]
        script.run(MOMENT)
        return futures

    with WriteScript(fsm=lambda: WithSessions(KINDS[kind]()), trailing_logs=0) as (script, n1, n2, _):
        session = read_answer(n1.raft.apply_log(Log(0, 0, extensions=open_session(60))).result(5))
        if source == "leader's snapshot":
            script.isolate(n2)
        send(n1, 1, 2)
        if source == "leader's snapshot":
            compact(script, n1)
            script.isolate()
        script.until(lambda: n2.raft.applied_index == n1.raft.last_index)
        if source == "own snapshot":
            n2.raft.snapshot().result(5)
        if fault:
            script.intercept(fault, entries_from(0), src=n1)
        assert send(n1, 3)[0].done() == (fault is None)
        script.crash(n1)
        if source in ("replay", "own snapshot"):
            script.crash(n2, power_loss=True)
            script.restart(n2)
        script.elect(n2)

        _, *retries = send(n2, 5, 2, 3, 3, 4, 1, 5)  # The first has overtaken the others.
        assert [read_answer(future.result(0)) for future in retries] == [2, 3, 3, 4, 1, 5]
        assert n2.fsm.commands == [b"1", b"2", b"3", b"4", b"5"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("source", ["leader", "entries", "store", "leader's snapshot"])
@pytest.mark.parametrize("count", [2, 65])  # A batch reports its progress after 64 entries.
@pytest.mark.usefixtures("hidden_sessions")  # The entry that raises the version would shift the indexes.
def test_a_wait_for_an_index_or_a_state_ends_and_sees_every_write_up_to_it(count, source, kind):
    def wait(way, number):
        if way == "until":
            read = reader.raft.read(lambda fsm: len(fsm.commands), until=lambda length: length >= number)
            assert read.result() >= number
        elif way == "when_applied":
            reader.raft.when_applied(2 + number).result()
        else:
            reader.raft.wait_applied(2 + number)
        seen[way, number] = reader.fsm.commands[:number]

    commands, seen = [b"%d" % number for number in range(count)], {}
    waits = list(product(["until", "when_applied", "wait_applied"], [1, count]))
    with WriteScript(fsm=KINDS[kind], trailing_logs=0) as (script, n1, n2, _):
        script.use_limits(UNCACHED if source == "store" else Limits())
        reader = n1 if source == "leader" else n2
        reader.fsm_delay = 0.001
        for way, number in waits:
            script.scheduler.spawn("reader", partial(wait, way, number), reader.group)
        script.run(MOMENT)
        script.isolate(n2)
        script.write(n1, *commands).result(5)
        if source == "leader's snapshot":
            compact(script, n1)
        script.isolate()

        script.until(lambda: len(seen) == len(waits))
        assert seen == {(way, number): commands[:number] for way, number in waits}
