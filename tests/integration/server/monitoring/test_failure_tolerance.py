"""The failure tolerance in ``Raft.status()``, the HTTP status, ``pyraft status`` and the metrics."""

import re

import pytest

from pyraft.cli import main
from pyraft.server.gateway.health import assess
from tests.support.clusters import eventually
from tests.support.http_clusters import running, send_http


def member(id, answers=True, **more):
    fields = {"id": id, "address": f"{id}:1", "suffrage": "voter", "role": "follower", "leader": "a"}
    return {**fields, "answers": answers, **more}


@pytest.mark.parametrize(
    ("members", "tolerance"),
    [
        ([member("a", role="leader")], 0),
        ([member("a", role="leader"), *map(member, "bcde")], 2),
        ([member("a", role="leader"), *map(member, "bcd"), member("e", False)], 1),
        ([member("a", role="leader"), member("b"), member("c", suffrage="nonvoter")], 0),
        ([member("a", role="leader", failure_tolerance=0), *map(member, "bc")], 0),
        ([member("a", role="leader", failure_tolerance=1), member("b"), member("c", False)], 0),
        ([member("a", None), member("b"), member("c", None)], 1),
        ([member("a", False), member("b"), member("c", False)], 0),
    ],
)
def test_only_available_voters_count(members, tolerance):
    assert assess("a", members, []).failure_tolerance == tolerance


def test_the_tolerance_falls_when_a_voter_stops(tmp_path, capsys):
    def reported():
        leader = next((one for one in servers if one.raft.state.name == "LEADER"), None)
        if leader is None:
            return None
        main(["status", "--servers", servers[0].clients])
        row = re.search(r"^n\d +leader .*", capsys.readouterr().out, re.M)
        metric = re.search(
            rb"^pyraft_failure_tolerance.* (\d)", send_http(leader, "GET", "/metrics").body, re.M
        )
        return (
            next(one for one in servers if one is not leader).raft.status().failure_tolerance,
            leader.raft.status().failure_tolerance,
            send_http(servers[0], "GET", "/v1/status").json["failure_tolerance"],
            row and row[0].split()[-6],
            metric and metric[1],
        )

    with running(tmp_path) as servers:
        eventually(lambda: reported() == (None, 1, 1, "1", b"1"), "one voter may fail")
        servers[2].stop()
        eventually(lambda: reported() == (None, 0, 0, "0", b"0"), "no voter may fail")
