"""A smoke test of the benchmark for large stores. It asserts nothing about speed."""

import pytest

from benchmarks import records
from benchmarks.processes import HAS_PROC
from benchmarks.state_machines import STATES, build, run
from tests.support.ports import free_addresses


@pytest.mark.parametrize("name", STATES)
def test_each_state_has_its_keys_or_items(name):
    fsm = build(name, STATES[name]._replace(items=3))
    assert fsm.store.sizes().keys + fsm.store.queue_size("jobs").ready == 3
    assert len(fsm.open) == (3 if STATES[name].ttl else 0)


@pytest.mark.nightly
@pytest.mark.skipif(not HAS_PROC, reason="the benchmark reads /proc")
def test_a_tiny_run_reports_each_event(tmp_path, capsys):
    run(tmp_path, free_addresses(6), "keys", 0.0001)

    events = [line.split(" | ")[1] for line in capsys.readouterr().out.splitlines()]
    assert events == list(STATES["keys"].events)


@pytest.mark.nightly
def test_a_tiny_run_of_records_reports_each_event(tmp_path, capsys):
    records.run(tmp_path, free_addresses(3), 0.0001)

    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]
    assert [row[1] for row in rows if row[2].endswith(" s")] == [*records.EVENTS] * len(records.KINDS)
