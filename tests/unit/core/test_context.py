"""Tests for NodeContext, the state shared by the components of a server."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from pyraft.core.rules.election import LogPosition
from pyraft.core.snapshot.compaction import Compactor
from pyraft.core.state.events import ConfigReloaded
from pyraft.errors import RaftError
from pyraft.futures import RaftFuture
from tests.support.nodes import server


@pytest.mark.parametrize("id", ["s1", "fe80::1%eth0"])
def test_every_log_line_includes_id_term_and_role(caplog, id):
    node = server("1", term=3, id=id)

    node.log.warning("with an argument=%d", 7)
    node.log.warning("without")

    suffix = f"[id={id} term=3 role=Follower]"
    assert caplog.messages == [f"with an argument=7 {suffix}", f"without {suffix}"]
    assert {record.filename for record in caplog.records} == {"test_context.py"}


def test_transfer_times_out_when_target_does_not_become_leader():
    node, deadlines = server("1", term=3), []
    node.inbox = SimpleNamespace(take=deadlines.append)  # no events arrive
    transfer = RaftFuture(node.runtime)
    node.pending_transfer.track(transfer, "s2", 3, deadline=1010.0)

    assert node.next_event(1020.0) is None  # the role's own deadline is later

    node.notifier.stop()
    node.notifier.run()
    assert deadlines == [1010.0, 1020.0]
    with pytest.raises(RaftError, match="s2 did not become leader in time"):
        transfer.result(0)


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
