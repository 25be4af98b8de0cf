"""After any writes and snapshots, a server has the log and the voters of a simple model, also after a restart."""

from random import Random

import pytest

from pyraft import Log, LogType
from pyraft.configuration import encode_configuration
from pyraft.core.rules.election import LogPosition
from pyraft.core.rules.log_checksum import add_to_checksum
from pyraft.core.state.node_state import NodeState
from pyraft.errors import CorruptStoreError
from pyraft.logstore import InmemStore
from pyraft.runtime.limits import Limits
from pyraft.snapshots import SnapshotMeta
from tests.support.logs import entries, stored
from tests.support.nodes import voters


def snapshot(index, term, changed_at=1):
    return SnapshotMeta("id", index, term, voters(f"s{changed_at}"), changed_at, 0)


@pytest.mark.parametrize(
    "limits", [Limits(), Limits(chunk_entries=0), Limits(chunk_entries=2, recent_entries=4)]
)
def test_every_read_returns_the_latest_entries_without_a_gap(limits):
    for seed in range(40):
        rng, store, model, meta = Random(seed), InmemStore(), {}, None
        log = NodeState("s1", store, store).log
        log.limits = limits
        for term, step in enumerate(
            rng.choices(["lead", "follow", "compact", "reset"], [3, 4, 1, 1], k=9), 1
        ):
            last = log.last.index
            index = rng.randint(max(log.snapshot.index, last - 3), last)
            if step == "reset":
                model, meta = {}, snapshot(index + 2, term)
                log.reset(LogPosition(term, meta.index))
            elif step == "compact" and index in model:
                meta, upto = snapshot(index, model[index].term), index - rng.randint(0, 1)
                log.snapshot = LogPosition(meta.term, index)
                while log.drop_prefix(upto, 2):
                    pass
                model = {each: model[each] for each in model if each > upto}
            else:
                logs = entries(str(term) * rng.randint(1, 3), (last if step == "lead" else index) + 1)
                if step == "lead":
                    log.stage(logs)
                    log.write_staged()
                else:
                    log.replace_suffix(logs)
                model = {each: model[each] for each in model if each < logs[0].index}
                model |= {each.index: each for each in logs}

            for view in log, NodeState("s1", store, store, meta).log:
                assert view.first_index == min(model, default=0), seed
                assert view.last.index == (max(model) if model else meta.index), seed
                if meta is None:
                    assert view.checksum.at(max(model)) == add_to_checksum(0, [*model.values()]), seed
                for first in model:
                    wanted = [model[each] for each in range(first, first + 5) if each in model]
                    found = view.read(first, wanted[-1].index, rng.choice([1, 60, 1000]))
                    assert found and found == wanted[: len(found)], seed
                    assert view.recent(first, wanted[-1].index) in (None, wanted), seed
                    assert view.term_at(first) == wanted[0].term, seed


@pytest.mark.parametrize("index", range(1, 7))
@pytest.mark.parametrize("term", [1, 2], ids=["matching", "conflicting"])
@pytest.mark.parametrize("moment", ["installed", "restarted before", "restarted after"])
def test_a_snapshot_keeps_exactly_the_later_entries_and_voters_that_match_it(moment, term, index):
    store, changes = stored("11111"), [1, 3, 5]
    for each in changes:
        store.store_log(Log(each, 1, LogType.CONFIGURATION, encode_configuration(voters(f"s{each}"))))
    meta = snapshot(index, term, max(each for each in changes if each <= index))
    state = NodeState("s1", store, store)
    if moment != "restarted before":
        state.install_snapshot(meta)
    if moment != "installed":
        state = NodeState("s1", store, store, meta)

    keeps_entries = term == 1 and index < 5
    assert state.log.last == LogPosition(term, 5 if keeps_entries else index)
    assert (state.configurations.committed, state.configuration) == (
        (voters("s3"), voters("s5")) if keeps_entries else (meta.configuration,) * 2
    )


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_server_that_has_lost_committed_entries_does_not_start(role):
    store = stored("11")
    log = NodeState("s1", store, store).log
    if role == "leader":
        log.stage(entries("1", 3))
        log.write_staged(2)
    else:
        log.replace_suffix(entries("1", 3), 2)
    store.delete_range(1, 3)  # The snapshot that justified this compaction is gone.

    with pytest.raises(CorruptStoreError, match="entry 2 was committed"):
        NodeState("s1", store, store)
