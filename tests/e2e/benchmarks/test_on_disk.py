"""A smoke test of the benchmark for state on disk. It asserts nothing about speed."""

import pytest

from benchmarks import on_disk, purge
from benchmarks.processes import HAS_PROC
from tests.support.ports import free_addresses


@pytest.mark.nightly
@pytest.mark.skipif(not HAS_PROC, reason="the benchmark reads /proc")
def test_a_tiny_run_restarts_and_rebuilds_a_member(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(on_disk, "_TIMEOUT", 120.0)
    plan = on_disk.Plan(megabytes=2, compactions=1, entries=100, seconds=0.1, election_timeout=8.0)

    on_disk.run(tmp_path, free_addresses(3), plan)

    rows = dict(line.strip("| ").split(" | ") for line in capsys.readouterr().out.splitlines()[2:])
    assert not rows["Snapshots taken and restored for it"].endswith(" and 0")
    assert rows["Largest data directory at rest, including the log"].endswith("times the database")


@pytest.mark.nightly
@pytest.mark.skipif(not HAS_PROC, reason="the benchmark reads /proc")
def test_a_tiny_run_purges_the_members(tmp_path, capsys):
    purge.run(tmp_path, free_addresses(3), megabytes=2, election_timeout=8.0)

    assert "| Elections | 0 |" in capsys.readouterr().out
    assert len([*tmp_path.glob("n*/state/state-2.sqlite")]) == 3
