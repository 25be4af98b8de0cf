"""Tests for the compaction of the log. tests/sim/checkers/test_crash_recovery.py covers it across crashes."""

from dataclasses import replace
from types import SimpleNamespace

from pyraft.core.rules.election import LogPosition
from pyraft.core.snapshot.compaction import Compactor
from pyraft.core.state.events import ConfigReloaded
from tests.support.nodes import server


def test_lowering_trailing_logs_compacts_without_new_snapshot():
    node = server("1111111111", term=1, trailing_logs=100)
    node.snapshots = SimpleNamespace(reconfigured=lambda: None, limit_compaction=lambda upto: upto)
    node.compactor = Compactor(node, node.snapshots, None)
    node.state.log.snapshot = LogPosition(1, 8)
    node.compactor.compact()
    assert node.state.log.first_index == 1

    node.inbox.put(ConfigReloaded(replace(node.config, trailing_logs=4)))
    node.next_event(node.runtime.now())

    assert node.state.log.first_index == 7
