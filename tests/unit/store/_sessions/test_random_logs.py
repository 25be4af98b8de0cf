"""Random logs at cluster version 2: replicas agree, and queue items are neither lost nor duplicated."""

import io

import pytest

from pyraft import Sessions, Store
from pyraft.store import commands, extensions
from pyraft.store._sessions.internals import StoreCursor, StoreInternals
from pyraft.store.versions import raise_version
from tests.support.random_logs import RandomLog
from tests.unit.store.logs import state_of


def restored(snapshot):
    fsm = Sessions(Store())
    fsm.restore(io.BytesIO(snapshot))
    return fsm


def queue_items(fsm):
    """Return the contents of all queue items, whether they are free, granted or backing off."""
    return sorted(
        content
        for queue in fsm.fsm._capture_semaphores()
        for _, content, _ in (*queue.free, *queue.delayed, *(grant.item for _, grant in queue.granted))
        if not queue.slots
    )


def step(generator):
    """Append a random entry or the end of a backoff, and check that only enqueue and ack change the items."""
    fsm = generator.fsm
    before, (delayed, _) = queue_items(fsm), StoreInternals(fsm.fsm).new_delayed_items(StoreCursor())
    if delayed and generator.rng.random() < 0.05:
        name, item, _ = generator.rng.choice(delayed)
        log, result = generator.append(commands.release(name, item.position))
        assert result is True
    else:
        log, result = generator.step()
    after = queue_items(fsm)
    assert len(set(after) - set(before)) <= (b"stock" in log.data)
    assert -(b"done" in log.data) <= len(after) - len(before) <= (b"stock" in log.data)
    return log, result


def run(seed, raise_at, length):
    generator = RandomLog(seed)
    applied = [step(generator) for _ in range(raise_at)]
    applied.append(generator.append(extension=raise_version(2)))
    return generator, applied + [step(generator) for _ in range(length - raise_at)]


def comparable(result):
    return repr(result) if isinstance(result, Exception) else result


@pytest.mark.parametrize("seed", range(6))
def test_replica_that_batches_and_restores_equals_one_that_replays(seed):
    generator, applied = run(seed, 50 * (seed % 6), 600)
    replica = Sessions(Store())
    while applied:
        size = generator.rng.randint(1, 20)
        batch, applied = applied[:size], applied[size:]
        results = replica.apply_batch([log for log, _ in batch])
        assert list(map(comparable, results)) == [comparable(result) for _, result in batch]
        if generator.rng.random() < 0.3:
            replica = restored(state_of(replica))
    assert state_of(replica) == state_of(generator.fsm)
    assert replica.fsm.sizes() == generator.fsm.fsm.sizes()
    unused = [
        id for id, state in replica._table.open.items() if not state.next and replica.fsm._is_unused(id)
    ]
    assert not unused


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("seed", range(4))
def test_every_item_of_a_restored_backup_becomes_available_exactly_once(seed, version):
    generator, _ = run(seed, 0, 400)
    for _ in range(5000):
        if StoreInternals(generator.fsm.fsm).new_delayed_items(StoreCursor())[0]:
            break
        step(generator)
    else:
        pytest.fail("no item backed off")
    backup, items = state_of(generator.fsm), queue_items(generator.fsm)
    if version == 1:
        generator.fsm = Sessions(Store())
    for _ in range(200):
        step(generator)
    generator.index += 1
    assert generator.fsm.restore_backup(io.BytesIO(backup), generator.index)

    fsm = generator.fsm = restored(state_of(generator.fsm))
    assert fsm.cluster_version == version
    for session in fsm.open:
        generator.append(extension=extensions.end_session(session))
    while delayed := StoreInternals(fsm.fsm).new_delayed_items(StoreCursor())[0]:
        assert version == 2
        generator.append(commands.release(delayed[0][0], delayed[0][1].position))
    assert sorted(content for queue in fsm.fsm._capture_semaphores() for _, content, _ in queue.free) == items
    assert fsm.fsm.sizes().tickets == 0
