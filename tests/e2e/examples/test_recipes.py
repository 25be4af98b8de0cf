"""Tests for the feature flag and cron examples, and for the page's command line."""

import os
import re
import runpy
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from pyraft import Client
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.embedded import ROOT, Site, kill_all
from tests.support.ports import free_addresses

FLAGS, CRON = ROOT / "examples" / "feature_flags.py", ROOT / "examples" / "cron_job.py"
PAGE = (ROOT / "docs" / "how-to" / "use-the-client.md").read_text(encoding="utf-8")
run_once = runpy.run_path(str(CRON))["run_once"]


@pytest.mark.slow
def test_flags_are_served_without_a_quorum_by_a_new_worker_and_a_restarted_member(tmp_path):
    site = Site(tmp_path, probe="checkout")
    site.directory = tmp_path / "data" / "n1"
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))

    def second_member():
        return Server(
            tmp_path / "n2", id="n2", address=members["n2"], clients="127.0.0.1:0", bootstrap=members
        )

    def put(server, key, value):
        with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
            client.put(key, value).result()

    command = ["gunicorn", "--timeout", "100", "--bind", site.address]
    with site.running(FLAGS.read_text(), *command, MEMBER_ID="n1", MEMBERS=",".join(members.values())):
        assert site.get("checkout")["checkout"] == "old"
        with second_member() as server:
            put(server, "flags/new-checkout", b"true")
            worker = site.wait_for(lambda page: page["checkout"] == "new", "the flag arrives")["worker"]
            put(server, "other", b"")  # A member stores its commit index with the next entry.
        assert site.get("checkout") == {"checkout": "new", "worker": worker}

        os.kill(worker, signal.SIGKILL)
        page = site.wait_for(lambda page: page["worker"] != worker, "a new worker responds")
        assert page["checkout"] == "new"

        worker = page["worker"]
        os.kill(worker, signal.SIGKILL)
        kill_all(site.directory)
        site.wait_for(lambda page: page["worker"] != worker and page["checkout"] == "new", "all is restarted")

        with second_member() as server:
            put(server, "flags/new-checkout", b"not JSON")
            site.wait_for(lambda page: page["checkout"] == "old", "updates resume")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    (address,) = free_addresses(1)
    directory = tmp_path_factory.mktemp("cron")
    with Server(
        directory, id="n1", address=address, clients="127.0.0.1:0", bootstrap={"n1": address}
    ) as server:
        yield server


def test_each_tick_runs_once_whether_the_machines_are_simultaneous_or_late(server):
    runs = []

    def machine(tick):
        with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
            return run_once(client, "ticks", tick, runs.append)

    with ThreadPoolExecutor(3) as machines:
        for tick in (60, 120, 180):
            assert sorted(machines.map(machine, [tick] * 3)) == [False, False, True]

    assert [machine(tick) for tick in (180, 120, 240, 240)] == [False, False, True, False]
    assert runs == [60, 120, 180, 240]


def test_another_machine_runs_a_tick_that_failed(server):
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        with pytest.raises(ZeroDivisionError):
            run_once(client, "failing", 60, lambda tick: 1 / 0)

        assert run_once(client, "failing", 60, lambda tick: None)


@pytest.mark.nightly
def test_cron_script_and_the_command_line_of_the_page_run_once(server):
    def outputs(*command):
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYRAFT_SERVERS": server.clients}
        options = {"env": environment, "capture_output": True, "text": True, "timeout": 100}
        return [subprocess.run(command, **options).stdout for _ in range(2)]

    first, second = outputs(sys.executable, CRON, "--servers", server.clients, "--period", str(10**10))
    assert (first, second) == (
        "sending the report of 1970-01-01 00:00 UTC\n",
        "the report was already sent\n",
    )

    (line,) = re.findall(r"^pyraft put .*", PAGE, re.MULTILINE)
    functions = 'pyraft() { "$0" -m pyraft "$@" --timeout 40; }; date() { echo today; }; '
    printed = outputs("sh", "-c", functions + line.replace("make-report", "echo ran"), sys.executable)
    assert ["ran" in text for text in printed] == [True, False]
