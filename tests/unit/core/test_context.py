"""Tests for NodeContext, the state shared by the components of a server."""

from types import SimpleNamespace

import pytest

from pyraft.errors import RaftError
from pyraft.futures import RaftFuture
from tests.support.nodes import server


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
