"""A smoke test of the benchmark for keys in SQLite. It asserts nothing about speed."""

from benchmarks import sqlite_keys


def test_a_tiny_run_prints_every_figure(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(sqlite_keys.keys, "MAX_KEYS", 20)

    sqlite_keys.run(tmp_path, rounds=1, commands=50)

    names = [line.partition(":")[0] for line in capsys.readouterr().out.splitlines()]
    assert names == ["size on disk", "verification", "command"]
