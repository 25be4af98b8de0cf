"""The service workload notices a restored state that differs, and survives runs at the store's limits."""

import pytest

from pyraft.errors import StateFullError
from pyraft.store._keys.table import KeyTable
from pyraft.store._retries.session_table import SessionTable
from pyraft.testing import Violation
from tests.fuzz.service.cluster import ServiceCluster
from tests.fuzz.service.limits import TightLimits


@pytest.mark.nightly
def test_clients_are_rejected_at_tight_limits_and_recover_afterwards():
    with ServiceCluster(3, 1, faults=[TightLimits(0.3, 0.3)]) as cluster:
        cluster.client(rate=20.0, keys=20)
        cluster.run(4.0)
        cluster.check()
        errors = {type(write.error) for write in cluster.records.writes}
    assert {type(None), StateFullError} <= errors


def test_counter_that_a_restore_rebuilds_wrongly_is_reported_although_no_server_restores(monkeypatch):
    original = KeyTable.__init__

    def forget_size(table, cells):
        original(table, cells)
        table.bytes = 0

    monkeypatch.setattr(KeyTable, "__init__", forget_size)
    with (
        pytest.raises(Violation, match=r"restored state: .*fsm\.fsm\._table\.bytes is 0 instead of"),
        ServiceCluster(3, 1) as cluster,
    ):
        cluster.check()


def test_new_attribute_that_snapshots_omit_is_reported(monkeypatch):
    original = SessionTable.add

    def count(table, id, session):
        table.opened = getattr(table, "opened", 0) + 1
        original(table, id, session)

    monkeypatch.setattr(SessionTable, "add", count)
    with (
        pytest.raises(Violation, match=r"restored state: .*fsm\._table\.opened is"),
        ServiceCluster(3, 1) as cluster,
    ):
        cluster.check()
