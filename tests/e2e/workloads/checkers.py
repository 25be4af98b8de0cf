"""Invariants over the results that clients observed, which must hold under any server faults.

All timestamps come from the monotonic clock of a single machine.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import pairwise
from typing import Any, NamedTuple


class Held(NamedTuple):
    """An interval during which a client is known to have held a lock or a queue item."""

    token: int
    since: float
    seen: float


class Taken(NamedTuple):
    """One delivery of a queue item. ``was_done`` is None if the outcome of the acknowledgment is unknown."""

    item: bytes
    attempt: int
    held: Held
    was_done: bool | None


def check_mutual_exclusion(held: Iterable[Held]) -> None:
    """Check that the intervals do not overlap and that fencing tokens increase."""
    for one, other in pairwise(sorted(held, key=lambda held: held.since)):
        assert one.seen <= other.since, (
            f"two holders overlapped for {one.seen - other.since:.3f} s: {one} and {other}"
        )
        assert one.token < other.token, f"an older token was granted later: {one} and {other}"


def check_set(found: Sequence[str], acknowledged: AbstractSet[str], unknown: AbstractSet[str]) -> None:
    """Check that acknowledged elements are present, rejected ones are absent, and none is duplicated."""
    duplicates = [element for element, times in Counter(found).items() if times > 1]
    assert not duplicates, f"added more than once: {duplicates[:9]}"
    lost = acknowledged - {*found}
    assert not lost, f"acknowledged but lost: {sorted(lost)[:9]}"
    unexpected = {*found} - acknowledged - unknown
    assert not unexpected, f"rejected but present: {sorted(unexpected)[:9]}"


def check_queue(
    taken: Sequence[Taken], acknowledged: AbstractSet[bytes], unknown: AbstractSet[bytes]
) -> None:
    """Check that each item had one holder at a time and was completed exactly once.

    ``taken`` must include every delivery until the queue was empty.
    """
    by_item = defaultdict(list)
    for one in sorted(taken, key=lambda one: one.held.since):
        by_item[one.item].append(one)
    for item, turns in by_item.items():
        check_mutual_exclusion(turn.held for turn in turns)
        attempts = [turn.attempt for turn in turns]
        assert attempts == sorted({*attempts}), (
            f"{item!r} has repeated or decreasing attempt numbers: {attempts}"
        )
        after_done = [turn.was_done for turn in turns][:-1]
        assert True not in after_done, f"{item!r} was completed and then taken again: {turns}"
        assert turns[-1].was_done is not False, f"{item!r} was never completed: {turns}"
    lost = acknowledged - by_item.keys()
    assert not lost, f"acknowledged but never delivered: {sorted(lost)[:9]}"
    unexpected = by_item.keys() - acknowledged - unknown
    assert not unexpected, f"rejected but delivered: {sorted(unexpected)[:9]}"


def drain_timeout(taken: Sequence[Taken], acknowledged: AbstractSet[bytes]) -> float:
    """Return how long to wait for the next queue item. An unfinished item may be backing off for 30 seconds."""
    last = {turn.item: turn.was_done for turn in sorted(taken, key=lambda turn: turn.held.since)}
    return 35.0 if acknowledged - last.keys() or False in last.values() else 1.0


def check_transfers(
    accounts: Mapping[str, Sequence[str]], done: AbstractSet[str], rejected: AbstractSet[str]
) -> None:
    """Check that each transfer appears once in each of two accounts, or in none if it was not acknowledged."""
    places = defaultdict(list)
    for account, transfers in accounts.items():
        for transfer in transfers:
            places[transfer].append(account)
    for transfer, found in places.items():
        assert len({*found}) == 2, f"half of {transfer} was applied: it is in {found}"
        assert len(found) == 2, f"{transfer} was applied more than once: it is in {found}"
    lost = done - places.keys()
    assert not lost, f"acknowledged but lost: {sorted(lost)[:9]}"
    unexpected = rejected & places.keys()
    assert not unexpected, f"rejected but present: {sorted(unexpected)[:9]}"


def check_watch(events: Iterable[Mapping[str, Any]], expected: Mapping[str, list[Any]]) -> None:
    """Check that replaying the watch ``events`` yields the ``expected`` state, with no change repeated.

    Keys ``.../a`` and ``.../b`` are written and deleted together, so no event may separate them.
    """
    table: dict[str, list[Any]] = {}
    index = 0
    for changes in events:
        if changes["is_whole"]:
            table = {}
        else:
            again = {key: put for key, put in changes["puts"].items() if put[0] <= index}
            assert not again, f"changes up to index {index} were reported again: {again}"
        assert changes["index"] >= index, f"the index went back from {index} to {changes['index']}"
        index = changes["index"]
        table.update(changes["puts"])
        for key in changes["deletes"]:
            table.pop(key, None)
        halves = [key for key in table if key[-2:] == "/a" and table[key] != table.get(key[:-1] + "b")]
        assert not halves, f"only half of a write was reported at index {index}: {halves}"
    missed = {key: put for key, put in expected.items() if table.get(key) != put}
    assert not missed, f"puts never reported: {missed}"
    left = table.keys() - expected.keys()
    assert not left, f"deletes never reported: {sorted(left)}"
