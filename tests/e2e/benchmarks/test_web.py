"""A smoke test of the benchmark for a web service. It asserts nothing about speed."""

from contextlib import ExitStack
from random import Random

import pytest

from benchmarks import web
from tests.support.ports import free_addresses
from tests.support.project import PROJECT

pytestmark = pytest.mark.nightly


@pytest.fixture(autouse=True)
def reserved_ports(monkeypatch):
    monkeypatch.setattr(web, "free_addresses", free_addresses)


def test_table_has_a_figure_for_each_case_and_role(tmp_path):
    table = web.run(tmp_path, [PROJECT], ["empty", "write", "saturated"], rounds=1, seconds=0.05)

    rows = [[cell.strip() for cell in line.split("|")[2:-1]] for line in table.splitlines()[2:]]
    assert [role for role, _ in rows] == ["leader", "follower"] * 3
    assert [figure.endswith(" ms") for _, figure in rows] == [False] * 4 + [True] * 2
    assert not list(tmp_path.iterdir())


def test_versioned_run_has_a_ratio(tmp_path):
    table = web.run(tmp_path, [PROJECT], ["local"], rounds=2, seconds=0.05, is_versioned=True)

    assert float(table.splitlines()[2].split("|")[5].split()[0]) > 0


def test_failed_and_uncounted_writes_void_the_run(tmp_path):
    with ExitStack() as stack:
        service = web.Service(stack, tmp_path, PROJECT, 0)
        follower = service.roles()["follower"]
        with pytest.raises(RuntimeError, match=r"HTTP/1\.1 404"):
            web.send_requests(follower, web.Case("", ["no/route"]), 0.05, Random(1))
        count = len(web.send_requests(follower, web.CASES["arrivals"], 0.05, Random(1)))
        with pytest.raises(RuntimeError, match=f"0 writes were acknowledged.*'count': {count},"):
            service.roles()
