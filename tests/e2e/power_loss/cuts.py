"""Choose the moments at which the power fails, and rebuild the disks for them."""

import copy
import json
import re
from collections import defaultdict
from random import Random
from typing import NamedTuple

from tests.e2e.power_loss.disk import SECTOR, Disk, Loss, Tree
from tests.e2e.power_loss.history import History
from tests.e2e.power_loss.recorder import Kind, Record

LOSSES = (Loss(0), Loss(0), Loss(0.5), Loss(0.9), Loss(0.5, SECTOR), Loss(0.9, SECTOR), Loss(1))

_DROPPED_PAGES_WEIGHT = 30
"""How strongly to prefer the few moments at which a member works on top of the pages of a failed sync."""


class Cut(NamedTuple):
    description: str
    tree: Tree
    history: History


def pattern_of(path: str) -> str:
    """Return a glob for the same file on any member and in any run, such as ``/*/data/snapshots/*/meta.json``."""
    return re.sub(r"[\w-]*\d[\w-]*", "*", path)


def choose_moments(tree: Tree, records: list[Record], count: int, random: Random) -> list[int]:
    """Return the lengths of up to ``count`` prefixes of a trace.

    The candidates are the end of the trace and the moments just before a sync. Any other moment has fewer
    acknowledgments, and fewer unsynced changes to lose, than the next candidate. Syncs are grouped by file, so
    that those of the log do not crowd out the rare ones.
    """
    disk, groups = Disk(tree), defaultdict(list)
    groups["end", False].append(len(records))
    for moment, record in enumerate(records):
        if record.kind in (Kind.SYNC, Kind.FAILED_SYNC):
            member = "/".join(record.path.split("/")[:2])
            groups[pattern_of(record.path), disk.has_dropped_pages(member)].append(moment)
        disk.play(record)
    weights = {
        moment: (_DROPPED_PAGES_WEIGHT if has_dropped else 1) / len(moments) ** 0.7
        for (_, has_dropped), moments in groups.items()
        for moment in moments
    }
    return sorted(weights, key=lambda moment: random.expovariate(weights[moment]))[:count]


def cut_at(
    tree: Tree, history: History, records: list[Record], moment: int, loss: Loss, random: Random
) -> Cut:
    """Return what remains if the power fails after the first ``moment`` records."""
    disk, history = Disk(tree), copy.deepcopy(history)
    for record in records[:moment]:
        if record.kind is Kind.NOTE:
            history.observe(record.path, json.loads(record.data))
        else:
            disk.play(record)
    place = f"before a sync of {records[moment].path}" if moment < len(records) else "at the end"
    return Cut(f"cut at record {moment}, {place}, with {loss}", disk.cut(loss, random), history)


def without_syncs(records: list[Record]) -> list[Record]:
    """Return the trace of disks that ignore every sync once the cluster has formed."""
    formed = next(index for index, record in enumerate(records) if record.path == "formed")
    return records[:formed] + [record for record in records[formed:] if record.kind is not Kind.SYNC]
