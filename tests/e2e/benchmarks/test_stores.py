"""Tests for the comparison with etcd."""

from benchmarks.stores import CASES, pyraft_commands, table


def metrics(factor):
    return {
        case.title: {"p50_us": 800 * factor, "p99_us": 20_000, "per_second": 10, "cpu_us": 5}
        for case in CASES
    }


def test_table_shows_median_per_store():
    found = {"pyraft": [metrics(1), metrics(2), metrics(9)], "etcd": [metrics(3)]}

    lines = table(found).splitlines()

    assert len(lines) == 2 + len(CASES)
    assert lines[2].startswith("| PUT, one client | 1.60 / 20 ms | 2.40 / 20 ms | 10 | 10 |")


def test_pyraft_servers_use_documented_flags(tmp_path):
    commands = pyraft_commands(tmp_path, ["h:1", "h:2"], ["h:3", "h:4"])

    assert commands[1][2:] == [
        *("pyraft", "serve", str(tmp_path / "n1"), "--id", "n1"),
        *("--clients", "h:4", "--members", "n0=h:1,n1=h:2"),
    ]
