"""The shop example goes from its first release to its second on three machines, under load."""

import json
import re
import shutil
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import ROOT, Site, pid_of

RELEASE1, RELEASE2, WEB = (
    ROOT / "examples" / "shop" / f"{name}.py" for name in ("release1", "release2", "shop")
)


def test_page_shows_the_code_of_the_example():
    page = (ROOT / "docs" / "how-to" / "change-a-class.md").read_text(encoding="utf-8")
    blocks = re.findall(r"```python\n(.*?)```", page, re.DOTALL)

    for file in RELEASE1, RELEASE2:
        assert any(file.read_text().endswith(block) for block in blocks), file


def order(site, units):
    with closing(HTTPConnection(site.address, timeout=WAIT_TIMEOUT)) as connection:
        connection.request("POST", f"/orders?units={units}")
        response = connection.getresponse()
        return response.status, response.read()


def is_up(site):
    with suppress(OSError):
        return order(site, 0)[0] == 422


def cli(site, *arguments):
    command = [sys.executable, "-m", "pyraft", *arguments, "--servers", f"unix:{site.directory}/member.sock"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=WAIT_TIMEOUT)


@pytest.mark.nightly
@pytest.mark.timeout(300)
def test_rollout_fails_no_request_and_alters_no_order(tmp_path):
    sites = {id: Site(tmp_path / id) for id in ("n1", "n2", "n3")}
    members = json.dumps({id: site.member for id, site in sites.items()})
    placed, stop = {site: [] for site in sites.values()}, threading.Event()
    turns = {site: [threading.Lock(), threading.Lock()] for site in placed}  # One for each buyer.

    def buy(site, turn):
        while not stop.wait(0.03):
            with turn:
                status, body = order(site, 2)
            assert status == 200, body
            placed[site].append(json.loads(body))

    def wait_for_orders(total):
        def have_arrived():
            assert not any(buyer.done() and buyer.result() for buyer in buyers)
            return all(
                len(placed[site]) > count and placed[site][-1]["total"] == total for site, count in goals
            )

        goals = [(site, len(orders) + 5) for site, orders in placed.items()]
        eventually(have_arrived, f"every machine sells for {total}")

    with ThreadPoolExecutor(6) as pool, ExitStack() as stack:
        masters = {}
        for id, site in sites.items():
            site.home.mkdir()
            shutil.copy(RELEASE1, site.home)
            command = [
                "gunicorn",
                "-k",
                "uvicorn.workers.UvicornWorker",
                "--timeout",
                "100",
                "--bind",
                site.address,
            ]
            started = site.running(WEB.read_text(), *command, wait=False, MEMBER_ID=id, MEMBERS=members)
            masters[site] = stack.enter_context(started)
        stack.callback(stop.set)
        eventually(lambda: all(map(is_up, placed)), "the machines are up")
        buyers = [pool.submit(buy, site, turn) for site in placed for turn in turns[site]]

        for site, master in masters.items():
            wait_for_orders(5.0)
            member = pid_of(site.directory, "member")
            shutil.copy(RELEASE2, site.home)
            (site.home / "web.py").write_text(WEB.read_text().replace("from release1", "\nfrom release2"))
            # A uvicorn worker that begins to stop resets any connection whose request it has not read yet.
            with turns[site][0], turns[site][1]:
                master.send_signal(signal.SIGHUP)
                log = site.home / "web.log"
                eventually(lambda log=log: "Shutting down" in log.read_text(), "the old worker is stopping")
            pid_of(site.directory, "member", other_than=member)
            eventually(lambda site=site: cli(site, "status").returncode == 0, "the cluster is healthy")
        wait_for_orders(6.0)
        stop.set()
        for buyer in buyers:
            buyer.result()

        acknowledged = sorted(
            (each for orders in placed.values() for each in orders), key=lambda each: each["id"]
        )
        totals = [each["total"] for each in acknowledged]
        assert totals == sorted(totals), "the price changed at one point of the log"
        assert all(site.get("orders") == acknowledged for site in placed)
        verified = cli(sites["n1"], "verify")
        assert verified.returncode == 0, verified
