"""Tests for the comparison with etcd."""

import sys
from types import SimpleNamespace

import pytest

from benchmarks import peers, stores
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
    assert lines[2].endswith("| 5 µs | 5 µs | 0.67 |")


def test_python_client_cases_are_skipped_without_aetcd(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "aetcd", None)
    monkeypatch.setattr(sys, "argv", ["stores", "--works", "client-get"])

    assert stores.main() == 1
    assert "skipped 'Python client: get': aetcd is not installed" in capsys.readouterr().out
    runnable, skipped = stores.split_runnable(CASES)
    assert (runnable, skipped) == (list(CASES[:9]), list(CASES[9:]))


def test_cpu_time_is_counted_between_the_marks():
    cluster = SimpleNamespace(cpu_seconds=iter([7.0, 9.0]).__next__)
    generator = """print('mark', 'mark', '{"count": 4}', sep='\\n')"""

    found = stores.run_load("case", [sys.executable, "-c", generator], cluster)

    assert found == {"count": 4, "cpu_us": 500_000}


def test_failed_load_reports_the_case_and_the_error():
    with pytest.raises(SystemExit, match="etcd, PUT failed: connection refused"):
        stores.run_load("etcd, PUT", [sys.executable, "-c", "raise SystemExit('connection refused')"], None)


@pytest.mark.slow
@pytest.mark.parametrize("generator", ["python", "go"])
def test_load_generator_completes_each_request_type_on_pyraft(generator, tmp_path):
    if generator == "go" and not peers.is_available("etcd"):
        pytest.skip("the Go load generator is not built; run python -m benchmarks.stores")
    by_name = {case.name: case._replace(clients=2) for case in CASES}
    cases = [case for case in by_name.values() if case.uses_python_client == (generator == "python")]

    with stores.run_cluster("pyraft", tmp_path) as cluster:
        found = stores.measure("pyraft", cluster, cases, seconds=1.0, warm_up=0.0)

    assert list(found) == [case.title for case in cases]
    assert all(0 < each["p50_us"] <= each["p99_us"] for each in found.values())


def test_pyraft_servers_use_documented_flags(tmp_path):
    commands = pyraft_commands(tmp_path, ["h:1", "h:2"], ["h:3", "h:4"])

    assert commands[1][2:] == [
        *("pyraft", "serve", str(tmp_path / "n1"), "--id", "n1"),
        *("--clients", "h:4", "--members", "n0=h:1,n1=h:2"),
    ]
