"""The manual's outboxes in seeded stories of failovers, deposed leaders, restores and recoveries.

To run other seeds, set ``OUTBOX_SEEDS`` to a range, such as ``1000:1200``.
"""

import asyncio
import os
from contextlib import suppress

import pytest

from pyraft import RaftError
from pyraft.testing import SimulationError
from tests.support.outboxes import KINDS, outbox

from .receiver import DeliveryError, Receiver
from .world import OutboxWorld as World

pytestmark = pytest.mark.slow

MERGE_SEEDS = 2
SEEDS = range(*map(int, os.environ.get("OUTBOX_SEEDS", "0:20").split(":")))

FAILOVERS = [
    World.crash_leader,
    World.transfer_leadership,
    World.isolate_leader,
    World.freeze_leader,
    World.toggle_link,
    World.drain,
]
REPLACEMENTS = [*[World.restore] * 3, World.interrupt_restore, World.recover_quorum, World.lose_cluster]


def play(folder, seed, recipe, receiver, steps=(*FAILOVERS, *REPLACEMENTS), length=12, kind=World):
    world = kind(seed, folder, recipe, receiver)
    try:
        world.run(lambda _: world.play(steps, length))
    except SimulationError as error:
        if isinstance(error.__cause__, DeliveryError):
            raise error.__cause__ from None
        raise
    return world


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.nightly] * (seed >= MERGE_SEEDS)) for seed in SEEDS]
)
def test_receiver_has_each_event_once_and_in_order(tmp_path, kind, seed):
    receiver = Receiver(is_fenced=seed % 2 == 0)

    world = play(tmp_path, seed, outbox(kind), receiver)

    counts = {"stored": len(receiver.stored), "repeats": receiver.repeats, "rejections": receiver.rejections}
    print("counts:", counts | world.counts)
    assert receiver.stored


class WithoutTokens(World):
    """Every member runs the loop all the time, as the workers of a web site would."""

    async def repeat(self, raft, deliver):
        while True:
            with suppress(RaftError, OSError):
                await deliver(0)
            await asyncio.sleep(0.5)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", SEEDS[:5])
def test_several_loops_without_tokens_keep_the_order(tmp_path, seed):
    recipe = outbox("SqliteFSM", [("token=token", "5, forward=True")])

    play(tmp_path, seed, recipe, Receiver(is_fenced=False), kind=WithoutTokens)


# -- The checker --


class KeepsOnlyTheHighestId(Receiver):
    highest = ()

    def is_new(self, id):
        position = tuple(map(int, id.split("-")))
        is_new, self.highest = position > self.highest, max(position, self.highest)
        return is_new


class KeepsNoId(Receiver):
    def is_new(self, id):
        return True


class IgnoresTokens(Receiver):
    def receive(self, batch, token):
        return super().receive(batch, 0)


ID = 'f"{log.index}-{log.appended_at}-{len(self.outbox)}"'
SEND = "        await send(batch, token)\n"
COUNTER_AS_ID = [(ID, "str(len(self.history))")]
DELETES_FIRST = [(SEND, ""), ("token=token)\n", f"token=token)\n{SEND}")]
NEWEST_FIRST = [("box.outbox.items()", "reversed(box.outbox.items())")]
WRONG_AFTER_A_RESTORE = {"highest ID": ([], KeepsOnlyTheHighestId), "counter": (COUNTER_AS_ID, Receiver)}
MISTAKES = {name: (*recipe, "lost") for name, recipe in WRONG_AFTER_A_RESTORE.items()} | {
    "deletes first": (DELETES_FIRST, Receiver, "lost|out of order"),
    "newest first": (NEWEST_FIRST, Receiver, "out of order"),
    "no IDs": ([], KeepsNoId, "stored twice"),
    "no tokens": ([], IgnoresTokens, "discarded"),
}


@pytest.mark.parametrize(("edits", "receiver", "symptom"), MISTAKES.values(), ids=MISTAKES)
def test_checker_catches_a_wrong_recipe(tmp_path, edits, receiver, symptom):
    steps = [World.restore, World.restore, World.drain]
    with pytest.raises(DeliveryError, match=f"^({symptom}): "):
        for seed in range(40):
            play(tmp_path, seed, outbox("Service", edits), receiver(symptom == "discarded"), steps)


@pytest.mark.parametrize(("edits", "receiver"), WRONG_AFTER_A_RESTORE.values(), ids=WRONG_AFTER_A_RESTORE)
def test_only_a_restore_shows_that_the_obvious_recipes_are_wrong(tmp_path, edits, receiver):
    play(tmp_path, 0, outbox("Service", edits), receiver(is_fenced=True), FAILOVERS)
