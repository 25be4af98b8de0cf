"""Bulk calls while a cluster moves to cluster version 6, with one return to the earlier release on the way."""

import sys
from contextlib import contextmanager
from runpy import run_path

import pytest

from pyraft import Client
from pyraft.store.versions import UNSIZED_RESULTS
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import code_of
from tests.support.serve_processes import Process, is_ready, pyraft, settled

pytestmark = pytest.mark.slow

SIZED_RESULTS = "67f0aa87"  # A development version of 0.12, whose highest cluster version is 5.
CATALOG = """
from dataclasses import dataclass
from pyraft import Replicated, command, command_context, query

@dataclass
class Article:
    name: int
    id: int
    body: str
    {added_field}

class Catalog(Replicated):
    def __init__(self):
        self.ids = []

    @command
    def add(self, name: int) -> Article:
        self.ids.append([name, command_context().index])
        return Article(name, command_context().index, "x" * 8000)

    @query
    def all(self):
        return self.ids
"""
MAIN = """
import sys
from pyraft.cli.main import main
from pyraft.server.gateway.versions import enabling

enabling._ROLLBACK_SECONDS, enabling._POLL_SECONDS = {hour}, 0.5
sys.path.insert(0, {application!r})
sys.exit(main(sys.argv[1:]))
"""


class Member(Process):
    hour = 3600

    def command_line(self):
        application = self.log.parent / ("new" if self.code == PROJECT else "old")
        script = MAIN.format(hour=self.hour, application=str(application))
        return [sys.executable, "-c", script, *self.command, "--fsm=catalog:Catalog", "--stop-on-divergence"]


def test_rolling_up_back_and_up_again_under_bulk_calls_loses_nothing(tmp_path):
    old = code_of(SIZED_RESULTS)
    for name, added_field in ("old", ""), ("new", "is_pinned: bool = False"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "catalog.py").write_text(CATALOG.format(added_field=added_field))
    catalog, acknowledged = run_path(tmp_path / "old/catalog.py")["Catalog"], []
    peers = {f"n{number}": port for number, port in enumerate(free_ports(3), 1)}
    members = [Member(tmp_path, id, free_ports(1)[0], peers, old) for id in peers]

    @contextmanager
    def during_bulk_calls():
        futures = [client.call(catalog.add, len(acknowledged) + offset) for offset in range(400)]
        futures[20].result()
        yield
        acknowledged.extend([future.result().name, future.result().id] for future in futures)

    def roll(code, hour=3600):
        for member in members:
            with during_bulk_calls():
                member.process.terminate()
                member.process.communicate(timeout=WAIT_TIMEOUT)
                member.code, member.hour = code, hour
                member.start()
                eventually(lambda member=member: is_ready(member), "the member is ready", pause=0.1)

    def version():
        return send_http(members[0], "GET", "/v1/status").json["cluster_version"]

    addresses = [member.clients for member in members]
    with settled(members), Client(addresses, ttl=WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client:
        roll(PROJECT)
        assert version() == UNSIZED_RESULTS - 1
        roll(old)
        roll(PROJECT, hour=0)
        with during_bulk_calls():
            eventually(lambda: version() >= UNSIZED_RESULTS, "the version rises", pause=0.1)
        for address in addresses:
            with Client(address, timeout=WAIT_TIMEOUT, follow=False) as reader:
                assert reader.call(catalog.all).result() == acknowledged
        assert "3 of 3" in pyraft("verify", "--timeout", WAIT_TIMEOUT, servers=members)
