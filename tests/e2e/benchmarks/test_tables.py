"""Tests for tables, ratios and comparisons, using synthetic sessions."""

from dataclasses import replace

import pytest

from benchmarks import compare, published, tables
from benchmarks.plan import LOAD, ONE, PLANS, Group, clients, outstanding
from benchmarks.results import Session
from benchmarks.statistics import SLOWER, verdict
from benchmarks.subjects import PYRAFT_GRPC, PYRAFT_TCP, SUBJECTS_BY_NAME, Subject

GO = SUBJECTS_BY_NAME["hashicorp-boltdb-tcp"]
SUBJECTS = [PYRAFT_TCP, GO]


def group(**changes):
    cases = [ONE, clients(16), outstanding(64)]
    return Group(**{"name": "load", "subjects": SUBJECTS, "rounds": 3, "cases": cases, **changes})


def session(test_group, subject, round, void="", **metrics):
    return Session(test_group.name, subject.name, round, test_group.digest(), metrics, void)


def rates(test_group, subject, case, *values):
    return [
        session(test_group, subject, round, **{case: {"per_second": value}})
        for round, value in enumerate(values)
    ]


def cells(text, row):
    line = next(line for line in text.splitlines() if line.startswith(f"| {row} "))
    return [cell.strip() for cell in line.strip("|").split("|")][1:]


def test_cell_shows_median_and_range():
    test_group = group()
    found = rates(test_group, PYRAFT_TCP, "clients-16", 9000, 12000, 10000) + rates(
        test_group, GO, "clients-16", 500
    )

    text = tables.report([test_group], found)

    assert cells(text, "16 blocking clients") == ["10.0 k/s (9–12)", "500 /s"]


def test_latency_rows_include_tail_percentiles():
    test_group = group(rounds=1)
    found = [session(test_group, PYRAFT_TCP, 0, one={"p50_us": 812.4, "p99_us": 20_000, "p999_us": 31_000})]

    text = tables.report([test_group], found)

    assert cells(text, "one at a time, p50")[0] == "812 µs"
    assert cells(text, "one at a time, p99")[0] == "20 ms"
    assert cells(text, "one at a time, p99.9")[0] == "31 ms"


def test_peak_throughput_covers_all_write_cases():
    test_group = group()
    found = rates(test_group, PYRAFT_TCP, "clients-16", 9000) + rates(
        test_group, PYRAFT_TCP, "outstanding-64", 40_000
    )
    found += rates(test_group, PYRAFT_TCP, "verify_leader-64", 90_000)  # reads are excluded

    assert cells(tables.report([test_group], found), "largest throughput") == ["40.0 k/s", "–"]


def test_void_sessions_are_excluded_and_listed():
    test_group = group()
    found = rates(test_group, PYRAFT_TCP, "clients-16", 9000)
    found.append(session(test_group, GO, 0, void="WrongResultError: the servers differ"))

    text = tables.report([test_group], found)

    assert cells(text, "16 blocking clients") == ["9.0 k/s", "–"]
    assert "load, round 1, hashicorp-boltdb-tcp: WrongResultError: the servers differ" in text


def test_failed_case_is_shown_as_failed():
    test_group = group(rounds=1)

    text = tables.report(
        [test_group], [session(test_group, PYRAFT_TCP, 0, **{"clients-16": {"failed": 1.0}})]
    )

    assert cells(text, "16 blocking clients") == ["failed", "–"]


def test_sessions_with_other_settings_are_excluded():
    test_group = group()
    found = rates(replace(test_group, seconds=99.0), PYRAFT_TCP, "clients-16", 1)

    assert tables.collect_values([test_group], found) == {}


def test_many_subjects_are_split_across_tables():
    test_group = group(subjects=list(SUBJECTS_BY_NAME.values()), rounds=1)
    found = [one for subject in test_group.subjects for one in rates(test_group, subject, "clients-16", 1000)]

    text = tables.report([test_group], found)

    assert text.count("| 16 blocking clients") == -(-len(SUBJECTS_BY_NAME) // 5)
    for line in text.splitlines():
        assert not line.startswith("|") or line.count("|") <= 7


def test_json_rows_include_every_round():
    test_group = group()

    (row,) = tables.rows(
        tables.collect_values([test_group], rates(test_group, PYRAFT_TCP, "clients-16", 3, 1, 2))
    )

    assert row["values"] == [3, 1, 2]
    assert (row["median"], row["low"], row["high"], row["rounds"]) == (2, 1, 3, 3)


def test_failover_pools_kills_of_all_rounds():
    test_group = group(kind="failover", cases=[])
    found = [
        session(
            test_group,
            PYRAFT_TCP,
            round,
            **{f"failover-{kill}": {"seconds": 1.0 + kill} for kill in range(3)},
        )
        for round in range(2)
    ]

    assert f"| {PYRAFT_TCP.title} | 6 | 2.00 s | 1.00–3.00 s | 1.00–3.00 s |" in tables.report(
        [test_group], found
    )


def test_comparison_pairs_rounds_and_converts_latency_to_speed():
    base, this = (Subject("pyraft", "lmdb", "tcp", label=label) for label in ("base", "this"))
    test_group = group(name="tcp", subjects=[base, this])
    found = []
    for round in range(10):
        disturbed = 1 + round  # background load affects both sides of a pair equally
        for side, p50 in ((base, 1000.0), (this, 1250.0)):
            found.append(session(test_group, side, round, one={"p50_us": p50 * disturbed}))

    (title, ratio), *more = compare.ratios([test_group], tables.collect_values([test_group], found)).items()

    assert (title, more) == ("tcp, one at a time, p50", [])
    assert ratio.estimate == pytest.approx(0.8)
    assert verdict(ratio) == SLOWER
    assert compare.is_slower({title: ratio})
    assert "slower" in compare.report({title: ratio})


@pytest.mark.parametrize("name", PLANS)
def test_every_plan_runs_at_least_three_load_rounds(name):
    for group in PLANS[name]():
        assert group.rounds >= 3 or group.kind != "load"
        assert len({case.name for case in group.cases}) == len(group.cases)


def test_plans_cover_documented_cases():
    every = PLANS["all"]()
    assert {group.kind for group in every} == {
        "load",
        "idle",
        "length",
        "restart",
        "catch_up",
        "disturbed",
        "failover",
    }
    assert {group.servers for group in every} == {1, 3, 5, 7}
    assert sum(group.rounds * group.options["kills"] for group in every if group.kind == "failover") == 100
    assert {16, 64, 256, 1024, 4096} <= {
        case.arguments["clients"] for case in LOAD if case.workload == "clients"
    }
    assert PYRAFT_GRPC in PLANS["peers"]()[0].subjects


def test_published_tables_and_curves_keep_disks_and_subjects_apart():
    groups = PLANS["published"]()
    found = []
    for each in groups:
        for number, subject in enumerate(each.subjects, 1):
            latency = 1000 * (number + subject.sync_delay_ms)
            metrics = {
                case.name: {
                    "p50_us": latency + 100 * case.on_follower + 200 * ("forward" in case.arguments),
                    "per_second": number * case.arguments.get("window", 1),
                }
                for case in each.cases
            }
            found.append(session(each, subject, 0, **metrics))
    values = tables.collect_values(groups, found)

    text = published.report(groups, values)

    slow = text[text.index("**2 ms added") :]
    assert cells(text, "")[1:3] == ["pyraft, TCP", "hashicorp/raft, boltdb, TCP"]
    assert cells(text, "Fast disk: Median latency, one") == ["1.0 ms", "2.0 ms", "3.0 ms", "4.0 ms"]
    assert cells(slow, "Median latency, one")[:4] == ["3.0 ms", "4.0 ms", "5.0 ms", "6.0 ms"]
    assert cells(text, "Commands per second, best")[0] == "8,200"
    assert cells(text, "**Failover**") == ["Not measured"] * 4
    assert cells(text, "")[3] == "hashicorp/raft, raft-wal with LogCache, TCP"
    assert cells(text, "Median latency at")[1] == "hashicorp/raft, raft-wal with LogCache, gRPC"
    assert cells(text[text.index("Median latency at") :], "Fast disk") == ["1.0 ms", "2.0 ms", "0.50"]
    assert cells(text[text.index("With `forward") :], "Median latency, one") == [
        "1.2 ms",
        "1.3 ms",
        "2.2 ms",
        "2.3 ms",
    ]
    assert cells(text, "8 ms added") == ["9.0 ms", "10.0 ms", "0.90"]
    assert [points[300] for _, _, points in published.curves(groups, values)] == [1, 2, 3, 4]
