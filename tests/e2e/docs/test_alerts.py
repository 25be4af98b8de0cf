"""Evaluate docs/alerts.yml with promtool, for one Prometheus that monitors two clusters."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

RULES = Path(__file__).parents[3] / "docs" / "alerts.yml"
GONE = "PyraftIsGone"

pytestmark = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed (Debian package: prometheus)"
)


def member(job, number, is_leader, up):
    """Return the series of one member. ``is_leader`` and ``up`` are in promtool's notation."""
    labels = f'job="{job}",instance="{job}{number}:7100"'
    return [
        {"series": f'pyraft_is_leader{{{labels},server="n{number}"}}', "values": is_leader},
        {"series": f"up{{{labels}}}", "values": up},
    ]


def cluster(job, leader, follower, up):
    return member(job, 1, leader, up) + member(job, 2, follower, up) + member(job, 3, follower, up)


HEALTHY = cluster("test", "1x400", "0x400", up="1x400")


@pytest.fixture
def check_pages(tmp_path):
    def check(series, pages, interval="1m", severity="page"):
        """Assert that, at each time in ``pages``, exactly the given ``(alert, job)`` pairs are firing."""
        queries = [
            {
                "expr": f'count by (alertname, job) (ALERTS{{alertstate="firing",severity="{severity}"}})',
                "eval_time": time,
                "exp_samples": [
                    {"labels": f'{{alertname="{name}"' + (f',job="{job}"}}' if job else "}"), "value": 1}
                    for name, job in alerts
                ],
            }
            for time, alerts in pages.items()
        ]
        test = {"interval": interval, "input_series": series, "promql_expr_test": queries}
        path = tmp_path / "test.yml"
        path.write_text(
            json.dumps({"rule_files": [str(RULES)], "evaluation_interval": interval, "tests": [test]})
        )
        done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    return check


def test_one_of_two_clusters_dies_and_recovers(check_pages):
    shop = cluster("shop", "1x9 stale _x9 1x9", "0x9 stale _x9 0x9", up="1x9 0x9 1x9")

    check_pages(HEALTHY + shop, {"9m": [], "11m": [], "13m": [(GONE, "shop")], "22m": []})


def test_dead_cluster_keeps_paging_while_it_has_targets(check_pages):
    shop = cluster("shop", "1x9 stale", "0x9 stale", up="1x9 0x390")

    check_pages(HEALTHY + shop, {"2h": [(GONE, "shop")], "26h": [(GONE, "shop")]}, interval="4m")


def test_cluster_that_service_discovery_dropped_pages_for_a_day(check_pages):
    shop = cluster("shop", "1x9 stale", "0x9 stale", up="1x9 stale")

    check_pages(HEALTHY + shop, {"48m": [(GONE, "shop")], "24h": [(GONE, "shop")], "26h": []}, interval="4m")


def test_only_cluster_dies_and_pages_once(check_pages):
    check_pages(cluster("shop", "1x9 stale", "0x9 stale", up="1x9 0x9"), {"13m": [(GONE, "shop")]})


def test_no_member_was_ever_scraped(check_pages):
    check_pages([{"series": 'up{job="shop"}', "values": "0x9"}], {"5m": [(GONE, None)]})


def test_dead_follower_and_dead_unrelated_job_do_not_page(check_pages):
    follower = member("test", 4, "0x9 stale", up="1x9 0x9")
    unrelated = {"series": 'up{job="web"}', "values": "1x9 0x9"}

    check_pages([*HEALTHY, *follower, unrelated], {"18m": []})


def test_one_of_two_clusters_loses_its_leader(check_pages):
    shop = cluster("shop", "1x9 0x9", "0x19", up="1x19")

    check_pages(HEALTHY + shop, {"9m": [], "12m": [("PyraftHasNoLeader", "shop")]})


def test_changed_replay_pages_until_it_is_accepted(check_pages):
    shop = cluster("shop", "1x19", "0x19", up="1x19")
    reports = [{"series": 'pyraft_changed_replay{job="shop",server="n1"}', "values": "0x4 1x4 0x9"}]

    check_pages(HEALTHY + shop + reports, {"4m": [], "5m": [("PyraftReplayHasChanged", "shop")], "11m": []})


def test_divergence_pages_once_until_the_member_is_rebuilt(check_pages):
    shop = cluster("shop", "1x19", "0x19", up="1x19")
    reports = [
        {"series": f'pyraft_diverged_members{{job="shop",server="{id}"}}', "values": values}
        for id, values in {"n1": "0x4 1x4 0x9", "n2": "0x19", "n3": "0x4 1x2 stale"}.items()
    ]

    check_pages(HEALTHY + shop + reports, {"4m": [], "5m": [("PyraftHasDiverged", "shop")], "11m": []})


def test_stall_pages_at_once(check_pages):
    stall = {"series": 'pyraft_is_stalled{job="test",server="n1"}', "values": "0x4 1x4 0x9"}

    check_pages([*HEALTHY, stall], {"4m": [], "5m": [("PyraftIsStalled", "test")], "11m": []})


def backup_times(job, server, backups, restarts=()):
    """Return 120 hourly samples of a member's metric, given the hours of its backups and of its restarts."""
    values, value = [], 0
    for hour in range(120):
        value = hour * 3600 if hour in backups else 0 if hour in restarts else value
        values.append(str(value))
    labels = f'job="{job}",server="{server}"'
    return {"series": f"pyraft_backup_timestamp_seconds{{{labels}}}", "values": " ".join(values)}


def test_only_an_overdue_backup_raises_a_ticket_whatever_restarts(check_pages):
    series = [
        backup_times("never", "n1", []),
        backup_times("daily", "n1", [1, 49, 97], restarts=[3, 51]),
        backup_times("daily", "n2", [25, 73], restarts=[27]),
        backup_times("stopped", "n1", [1, 2], restarts=[5]),
        backup_times("stopped", "n2", []),
        backup_times("resumed", "n1", [1]),
        backup_times("resumed", "n2", [60, 84, 108]),
    ]
    stopped, resumed = (("PyraftHasNoRecentBackup", job) for job in ("stopped", "resumed"))
    tickets = {"27h": [], "28h": [resumed], "48h": [stopped, resumed], "72h": [stopped], "119h": [stopped]}

    check_pages(series, tickets, interval="1h", severity="ticket")
