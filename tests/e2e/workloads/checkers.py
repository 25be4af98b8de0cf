"""What must be true of what clients were told, whatever happened to the servers.

The instants are those of one machine's monotonic clock.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from itertools import pairwise
from typing import Any, NamedTuple


class Held(NamedTuple):
    """Somebody certainly had it at both instants, and in between."""

    token: int
    since: float
    seen: float


class Taken(NamedTuple):
    """An item of a queue that somebody had; ``was_done`` is None if nobody knows."""

    item: bytes
    attempt: int
    held: Held
    was_done: bool | None


def check_alone(held: Iterable[Held]) -> None:
    """Nobody had it while another one did, and tokens grow."""
    for one, other in pairwise(sorted(held, key=lambda held: held.since)):
        assert one.seen <= other.since, f"two had it for {one.seen - other.since:.3f} s: {one} and {other}"
        assert one.token < other.token, f"an older token came later: {one} and {other}"


def check_set(found: Sequence[str], acknowledged: AbstractSet[str], unknown: AbstractSet[str]) -> None:
    """What was acknowledged is there, nothing is twice, and what was refused is not there."""
    doubled = [element for element, times in Counter(found).items() if times > 1]
    assert not doubled, f"added more than once: {doubled[:9]}"
    lost = acknowledged - {*found}
    assert not lost, f"acknowledged and lost: {sorted(lost)[:9]}"
    strangers = {*found} - acknowledged - unknown
    assert not strangers, f"refused, and there all the same: {sorted(strangers)[:9]}"


def check_queue(
    taken: Sequence[Taken], acknowledged: AbstractSet[bytes], unknown: AbstractSet[bytes]
) -> None:
    """Each item was one's at a time, and done once; ``taken`` goes on until the queue is empty."""
    by_item = defaultdict(list)
    for one in sorted(taken, key=lambda one: one.held.since):
        by_item[one.item].append(one)
    for item, turns in by_item.items():
        check_alone(turn.held for turn in turns)
        attempts = [turn.attempt for turn in turns]
        assert attempts == sorted({*attempts}), f"{item!r} was taken for the attempts {attempts}"
        after_done = [turn.was_done for turn in turns][:-1]
        assert True not in after_done, f"{item!r} was done, and taken again: {turns}"
        assert turns[-1].was_done is not False, f"{item!r} was never done: {turns}"
    lost = acknowledged - by_item.keys()
    assert not lost, f"acknowledged and never handed out: {sorted(lost)[:9]}"
    strangers = by_item.keys() - acknowledged - unknown
    assert not strangers, f"refused, and handed out all the same: {sorted(strangers)[:9]}"


def check_transfers(
    accounts: Mapping[str, Sequence[str]], done: AbstractSet[str], refused: AbstractSet[str]
) -> None:
    """Each transfer is in two accounts, once in each, or in none if it was not acknowledged."""
    places = defaultdict(list)
    for account, transfers in accounts.items():
        for transfer in transfers:
            places[transfer].append(account)
    for transfer, found in places.items():
        assert len({*found}) == 2, f"half of {transfer} was done: it is in {found}"
        assert len(found) == 2, f"{transfer} was done more than once: it is in {found}"
    lost = done - places.keys()
    assert not lost, f"acknowledged and lost: {sorted(lost)[:9]}"
    strangers = refused & places.keys()
    assert not strangers, f"refused, and there all the same: {sorted(strangers)[:9]}"


def check_followed(told: Iterable[Mapping[str, Any]], there: Mapping[str, list[Any]]) -> None:
    """Whoever does what was ``told`` has what is ``there``, and heard of nothing twice.

    Keys ``.../a`` and ``.../b`` are written and deleted together.
    """
    table: dict[str, list[Any]] = {}
    index = 0
    for changes in told:
        if changes["is_whole"]:
            table = {}
        else:
            again = {key: put for key, put in changes["puts"].items() if put[0] <= index}
            assert not again, f"told up to {index}, and then again: {again}"
        assert changes["index"] >= index, f"from {index} it went back to {changes['index']}"
        index = changes["index"]
        table.update(changes["puts"])
        for key in changes["deletes"]:
            table.pop(key, None)
        halves = [key for key in table if key[-2:] == "/a" and table[key] != table.get(key[:-1] + "b")]
        assert not halves, f"half of a change was told up to {index}: {halves}"
    missed = {key: put for key, put in there.items() if table.get(key) != put}
    assert not missed, f"never told: {missed}"
    left = table.keys() - there.keys()
    assert not left, f"never told that they were deleted: {sorted(left)}"
