"""Tests for the components that all threads of a server may use."""

import pytest

from tests.support.nodes import server


@pytest.mark.parametrize("id", ["s1", "fe80::1%eth0"])
def test_every_log_line_includes_id_term_and_role(caplog, id):
    node = server("1", term=3, id=id)

    node.log.warning("with an argument=%d", 7)
    node.log.warning("without")

    suffix = f"[id={id} term=3 role=Follower]"
    assert caplog.messages == [f"with an argument=7 {suffix}", f"without {suffix}"]
    assert {record.filename for record in caplog.records} == {"test_services.py"}


def test_only_an_empty_backlog_accepts_a_request_beyond_the_limit():
    node = server("1", term=1)
    backlog, limit = node.rpc_backlog, node.runtime.limits.waiting_rpc_bytes

    assert backlog.reserve(limit + 1)
    assert not backlog.reserve(1)
    backlog.release(limit + 1)

    assert [backlog.reserve(size) for size in (limit - 1, 2, 1)] == [True, False, True]
    assert node.metrics.rejected_rpcs_total == 2
