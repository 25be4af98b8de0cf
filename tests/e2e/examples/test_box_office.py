"""The box office example under gunicorn, with four workers on each of three machines."""

import json
import os
import shutil
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import ROOT, Site, kill_all, pid_of

STATE, WEB = (ROOT / "examples" / "box_office" / name for name in ("state.py", "web.py"))


class Buyer:
    """Buys tickets from one machine, and records the ones that were acknowledged."""

    def __init__(self, site):
        self.site, self.tickets, self.statuses = site, [], set()

    def run(self, stop):
        while not stop.wait(0.05):
            with (
                suppress(OSError, HTTPException),
                closing(HTTPConnection(self.site.address, timeout=WAIT_TIMEOUT)) as connection,
            ):
                connection.request("POST", "/tickets")
                response = connection.getresponse()
                self.statuses.add(response.status)
                if response.status == 201:
                    self.tickets.append(json.load(response)["ticket"])


def wait_for_sales(buyers, when):
    for buyer in buyers:
        # The first response may belong to a request from before the fault.
        wanted = len(buyer.tickets) + 2
        eventually(
            lambda buyer=buyer, wanted=wanted: len(buyer.tickets) >= wanted, f"tickets are sold {when}"
        )


def listing(site):
    def attempt():
        with suppress(OSError, HTTPException, ValueError):  # ValueError is Flask's error page.
            return site.get("tickets")

    return eventually(attempt, "the machine lists the tickets")


@pytest.mark.slow
def test_sales_continue_after_a_worker_a_member_and_a_machine_are_killed(tmp_path):
    sites = {id: Site(tmp_path / id, probe="tickets") for id in ("n1", "n2", "n3")}
    members = json.dumps({id: site.member for id, site in sites.items()})
    buyers, stop = [Buyer(site) for site in sites.values() for _ in range(2)], threading.Event()

    with ThreadPoolExecutor(len(buyers)) as pool, ExitStack() as stack:
        stack.callback(stop.set)
        masters = []
        for id, site in sites.items():
            site.home.mkdir()
            shutil.copy(STATE, site.home)
            site.directory = site.home / "data" / id
            command = ["gunicorn", "--workers", "4", "--timeout", "100", "--bind", site.address]
            command += ["--preload"] * (id != "n1")
            started = site.running(WEB.read_text(), *command, wait=False, MEMBER_ID=id, MEMBERS=members)
            masters.append(stack.enter_context(started))
        running = [pool.submit(buyer.run, stop) for buyer in buyers]
        wait_for_sales(buyers, "on every machine")
        assert not any(409 in buyer.statuses for buyer in buyers), "two workers held the lock at once"

        os.kill(listing(sites["n1"])["worker"], signal.SIGKILL)
        wait_for_sales(buyers, "after a worker was killed")

        member = pid_of(sites["n2"].directory, "member")
        os.kill(member, signal.SIGKILL)
        pid_of(sites["n2"].directory, "member", other_than=member)
        wait_for_sales(buyers, "after a member was killed")

        os.killpg(masters[2].pid, signal.SIGKILL)
        kill_all(sites["n3"].directory)
        wait_for_sales(buyers[:4], "after a machine was killed")

        stop.set()
        for future in running:
            future.result()
        acknowledged = [ticket for buyer in buyers for ticket in buyer.tickets]
        for site in sites["n1"], sites["n2"]:
            sold = listing(site)["tickets"]
            assert [ticket["seat"] for ticket in sold] == list(range(1, len(sold) + 1))
            assert len({ticket["id"] for ticket in sold}) == len(sold)
            assert all(ticket == sold[ticket["seat"] - 1] for ticket in acknowledged)
        assert len({ticket["seat"] for ticket in acknowledged}) == len(acknowledged)
        assert {ticket["price"] for ticket in acknowledged} == {"12.50"}
