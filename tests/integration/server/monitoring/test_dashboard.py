"""Tests for the dashboard at ``/``: its event stream, the health assessment, and rendering in a browser."""

import hashlib
import json
import re
import socket
import threading
from base64 import b64encode
from contextlib import contextmanager

import pytest

from pyraft import Divergence, VersionedFSM, __version__
from pyraft.cli import main
from pyraft.errors import UnsupportedProtocolError
from pyraft.futures import RaftFuture
from pyraft.log import Log
from pyraft.server import AccessList
from pyraft.server.gateway.health import assess, assess_shut_down
from pyraft.store import commands, extensions, read_answer
from tests.support.clusters import WAIT_TIMEOUT, Recorder, eventually
from tests.support.http_clusters import running, send_http

MARKUP = "<img src=x onerror=\"document.title='gone'\">"


class Client:
    """A session that submits commands directly to the leader."""

    def __init__(self, leader):
        self.raft = leader.raft
        self.number = 0
        self.id = self._apply(b"", extensions.open_session(600.0))

    def _apply(self, data, extension):
        return read_answer(self.raft.apply_log(Log(data=data, extensions=extension)).result(WAIT_TIMEOUT))

    def do(self, command):
        self.number += 1
        return self._apply(command, extensions.do(session=self.id, number=self.number, answered_below=1))


def leader_of(servers):
    def leaders():
        return [one for one in servers if one.raft.state.name == "LEADER"]

    eventually(leaders, "a leader is elected")
    return leaders()[0]


@pytest.fixture
def servers(tmp_path):
    """Three servers with a held lock, a waiter and a queue. The lock name and a note contain HTML markup."""
    with running(tmp_path) as servers:
        leader = leader_of(servers)
        holder, waiter = Client(leader), Client(leader)
        holder.do(commands.acquire(MARKUP, 1, b"the holder"))
        waiter.do(commands.acquire(MARKUP, 1, MARKUP.encode()))
        waiter.do(commands.acquire("q", 0, b"\xff"))
        holder.do(commands.enqueue("q", b"1"))
        holder.do(commands.enqueue("q", b"2"))
        eventually(
            lambda: not any(send_http(one, "GET", "/v1/status").json["wrong"] for one in servers),
            "no member reports a problem",
        )
        yield servers


@contextmanager
def overview_events(server):
    """Yield an iterator over the events of the server's overview stream."""
    host, port = server.clients.rsplit(":", 1)
    with (
        socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT) as sock,
        sock.makefile("rb") as lines,
    ):
        sock.sendall(b"GET /v1/overview HTTP/1.0\r\nHost: localhost\r\n\r\n")
        yield (json.loads(line[len(b"data: ") :]) for line in lines if line.startswith(b"data: "))


def wait_until(events, predicate):
    return next(event for event in events if predicate(event))


# ── event stream ──


def test_every_member_reports_all_members(servers):
    leader = leader_of(servers)
    for server in servers:
        with overview_events(server) as events:
            now = wait_until(events, lambda event: "all 3 members are healthy" in event["headline"])
        assert now["asked"] == server.raft.status().id
        assert now["leader"] == now["leaders"][0]["leader"] == leader.raft.status().id
        assert [one["id"] for one in now["members"]] == ["n1", "n2", "n3"]
        assert {one["role"] for one in now["members"]} == {"leader", "follower"}
        assert [one["clients"] for one in now["members"]] == [one.clients for one in servers]
        assert all(one["last_index"] >= one["commit_index"] > 0 for one in now["members"])
        assert now["wrong"] == send_http(server, "GET", "/v1/status").json["wrong"] == []


def test_differing_token_file_is_reported_without_revealing_its_contents(servers, monkeypatch, capsys):
    others = AccessList([("ann", "read", hashlib.sha256(b"new").hexdigest())])
    monkeypatch.setattr(servers[2]._reloader, "rights", others)
    (wrong,) = send_http(servers[0], "GET", "/v1/status").json["wrong"]
    assert wrong.startswith("the tokens of n3 differ from those of n1 and n2")
    assert all(others.mark not in send_http(one, "GET", "/v1/status").body.decode() for one in servers)
    assert main(["status", "--servers", servers[0].clients]) == 0
    message = capsys.readouterr().out
    assert f"is the leader, and the cluster is degraded\n- {wrong}\n" in message


def test_hashicorp_raft_member_is_not_reported_as_unreachable(servers, monkeypatch, capsys):
    gateway = servers[0]._app.gateway
    who = gateway.who

    def ask_python_only(id):
        if id != "n3":
            return who(id)
        answer = RaftFuture(gateway._runtime)
        answer.try_set_exception(UnsupportedProtocolError("unknown service PyRaft"))
        return answer

    monkeypatch.setattr(gateway, "who", ask_python_only)
    leader = leader_of(servers).raft.status().id
    status = send_http(servers[0], "GET", "/v1/status").json
    assert (status["healthy"], status["leader"], status["wrong"]) == (True, leader, [])
    assert main(["status", "--servers", servers[0].clients]) == 0
    assert re.search(
        rf"^n3 +unknown +- .*^{leader} is the leader, and no problems are reported$",
        capsys.readouterr().out,
        re.M | re.S,
    )


def test_overview_lists_locks_queues_and_sessions_with_holders_and_waiters(servers):
    leader = leader_of(servers)
    with overview_events(leader) as events:
        now = next(events)
    (lock,), (queue,) = now["locks"], now["queues"]
    assert (lock["name"], lock["lent"], lock["waiting"]) == (MARKUP, 1, 1)
    assert [one["note"] for one in lock["holders"]] == ["the holder"]
    assert [one["note"] for one in lock["line"]] == [MARKUP]
    assert (queue["name"], queue["free"], [one["note"] for one in queue["holders"]]) == ("q", 1, ["\\xff"])
    assert now["sessions"]["count"] == 2
    assert [one["has"] for one in now["sessions"]["some"]] == [[MARKUP], ["q"]]


def test_overview_reports_command_rate_and_latency(servers):
    leader = leader_of(servers)
    with overview_events(servers[0]) as events:
        before = wait_until(events, lambda event: event["work"])
        for number in range(20):
            leader.raft.apply(commands.write({"k": b"%d" % number})).result(WAIT_TIMEOUT)
        # An earlier event may report the rate of the fixture's commands.
        last_index = before["members"][0]["last_index"]
        later = (event for event in events if event["members"][0]["last_index"] > last_index)
        now = wait_until(later, lambda event: event["work"] and event["work"]["rate"])
    assert 0 < now["work"]["p50"] <= now["work"]["p99"]


def test_overview_of_a_custom_state_machine_omits_store_data(tmp_path):
    with running(tmp_path, 1, fsm=Recorder()) as servers, overview_events(servers[0]) as events:
        now = wait_until(events, lambda event: event["leader"])
        assert not {"locks", "queues", "keys"} & set(now)


@pytest.fixture(scope="module")
def protected(tmp_path_factory):
    rights = AccessList([("ann", "read", hashlib.sha256(b"secret").hexdigest())])
    with running(tmp_path_factory.mktemp("guarded"), 1, rights=rights) as (server,):
        yield server


def test_overview_requires_a_token_but_the_static_page_does_not(protected):
    assert send_http(protected, "GET", "/").status == 200
    assert send_http(protected, "GET", "/", Host="rebound.example").status == 421
    assert send_http(protected, "GET", "/v1/overview").status == 401
    assert send_http(protected, "HEAD", "/v1/overview", Authorization="Bearer secret").status == 405


def test_help_of_status_explains_every_column(protected, capsys):
    main(["status", "--servers", protected.clients, "--token", "secret"])
    columns = capsys.readouterr().out.splitlines()[0].split()
    columns.insert(-2, "CODE")  # Only a VersionedFSM adds it.
    with pytest.raises(SystemExit):
        main(["status", "--help"])
    explained = capsys.readouterr().out.partition("\ncolumns")[2]
    assert re.findall(r"^  ([A-Z]+)  +\w", explained, re.M) == columns


def test_dashboard_is_one_file_without_external_resources(servers):
    page = send_http(servers[0], "GET", "/")
    text = page.body.decode()
    assert not re.search(r"""https?://|src=|@import|url\(|innerHTML|insertAdjacent|document\.write""", text)
    policy = page.headers["content-security-policy"]
    assert "default-src 'self'" in policy
    assert "unsafe" not in policy
    for kind in ("script", "style"):
        (inside,) = re.findall(f"<{kind}>(.*?)</{kind}>", text, re.DOTALL)
        assert b64encode(hashlib.sha256(inside.encode()).digest()).decode() in policy


# ── health assessment ──


def member(id, answers=True, role="follower", **more):
    about = {
        "id": id,
        "address": f"{id}:7000",
        "suffrage": "voter",
        "answers": answers,
        "role": role,
        "term": 2,
    }
    return {**about, "leader": "a", "last_index": 5000, "commit_index": 5000, "applied_index": 5000, **more}


def missing(**causes):
    texts = {id: f"{id} at {id}:7000 is missing for {cause}" for id, cause in causes.items()}
    return {"problems": [*texts.values()], "unreachable": texts}


LEADER = member("a", role="leader")


@pytest.mark.parametrize(
    ("members", "state", "words"),
    [
        ([LEADER, member("b"), member("c")], "well", "a is the leader, and all 3 members are healthy"),
        ([LEADER], "well", "a is the leader and the only member"),
        ([LEADER, member("b"), member("c", False, error="refused")], "ill", "1 of 3 members is unreachable"),
        (
            [LEADER, member("b"), member("c", False, error="Ask to c at c:7000: (111) Connection refused")],
            "ill",
            "c (c:7000) is unreachable: connection refused",
        ),
        (
            [LEADER, member("b"), member("c", last_index=100)],
            "ill",
            "c is 4,900 entries behind: its network connection is slow",
        ),
        (
            [LEADER, member("c", last_index=100, write=1.5, late=0.3)],
            "ill",
            "behind: its disk is slow (the latest write took 1.5 s",
        ),
        ([LEADER, member("c", last_index=100, write=0.01, late=0.4)], "ill", "short of CPU time"),
        (
            [LEADER | {"first_index": 4000}, member("c", last_index=100)],
            "ill",
            "c needs the leader's snapshot",
        ),
        ([LEADER, member("c", applied_index=100, snapshot_index=4000)], "ill", "c is loading a snapshot"),
        (
            [LEADER | missing(c="9 s: no answer"), member("c", write=9.5)],
            "ill",
            "c is reachable but cannot keep up: its disk is slow (the latest write took 9.5 s",
        ),
        (
            [LEADER | {"same_tokens": True}, member("b"), member("c", same_tokens=False)],
            "ill",
            "the tokens of c differ from those of a and b",
        ),
        (
            [LEADER | {"version": "2"}, member("b", version="1"), member("c", version="2")],
            "ill",
            "a is the leader, and an upgrade is in progress members run different versions (b: 1; a and c: 2)",
        ),
        (
            [LEADER, member("b"), member("c", applied_index=100)],
            "ill",
            "4,900 committed entries left to apply",
        ),
        (
            [LEADER | {"clock_ahead": 0.0}, member("b", clock_ahead=0.9), member("c", clock_ahead=-7300.0)],
            "ill",
            "the clock of c is 2 hours behind the other members'",
        ),
        (
            [LEADER | {"clock_ahead": 0.0}, member("b", clock_ahead=90.0), member("c", clock_ahead=90.3)],
            "ill",
            "the clock of a is 90 seconds behind the other members'",
        ),
        ([LEADER, member("b", problems=["the disk is full"])], "ill", "b: the disk is full"),
        (
            [member("b", leader=None), member("c", False), member("d", False)],
            "down",
            "1 of 3 voters is reachable from b",
        ),
        ([member("b"), member("c"), member("a", False)], "down", "The leader a is unreachable"),
        ([member("b", leader=None), member("c", leader=None)], "down", "No leader"),
        ([member("b", leader=None), member("c", None)], "down", "No leader"),
        ([LEADER, member("b", role="leader", term=3), member("c")], "well", "b is the leader"),
        ([member("b", leader="go"), member("go", None), member("c", None)], "well", "go is the leader"),
        ([LEADER, member("go", None), member("c", None)], "well", "a is the leader"),
        ([], "down", "is not part of a cluster"),
    ],
)
def test_health_assessment_describes_the_cluster_state(members, state, words):
    verdict = assess("b", members, [])
    assert verdict.state == state
    assert words in " ".join([verdict.headline, *verdict.wrong])


ALONE = member("b", leader=None, last_index=4990)


@pytest.mark.parametrize(
    ("others", "state", "headline"),
    [
        ([LEADER, member("c")], "ill", "b has not heard from the leader, a"),
        ([member("c", leader="new"), member("d", False)], "down", "b has not heard from the leader, new"),
        ([member("c", None), member("d", None)], "down", "b has not heard from the other members yet"),
        ([member("c", leader="removed", last_index=4990)], "down", "The leader removed is unreachable"),
        ([member("a", False), member("c")], "down", "The leader a is unreachable"),
        ([member("c", leader=None), member("d", None)], "down", "No leader"),
        ([member("go", None, error="unknown service")], "down", "No leader"),
        ([member("c", False), member("d", False)], "down", "No quorum"),
        ([], "down", "No leader"),
    ],
)
def test_member_without_a_leader_says_what_it_has_not_heard(others, state, headline):
    verdict = assess("b", [ALONE, *others], [], knows_leader=False)
    assert (verdict.state, verdict.headline.partition(":")[0]) == (state, headline)
    assert verdict.is_uncertain == ("has not heard" in headline)


def test_member_that_has_shut_down_reports_its_failure_first():
    verdict = assess_shut_down(member("b", removed=None, failure="the disk failed", problems=["it is full"]))
    assert (verdict.wrong[0], verdict.wrong[-1]) == (
        "b shut down after a failure: the disk failed",
        "b: it is full",
    )


def test_slow_member_is_not_also_reported_as_unreachable():
    message = missing(c="9 s: no answer", b="9 s: refused")
    wrong = assess("a", [LEADER | message, member("b", False), member("c", write=9.5)], []).wrong
    assert [text[:10] for text in wrong] == ["a: b at b:", "c is reach"]


def test_an_unreachable_member_is_recognized_by_the_field_whatever_the_text():
    unreachable = {"b": "b gone for 9 s", "c": "c gone for 9 s"}
    leader = LEADER | {"problems": ["b gone for 8 s", "c gone for 8 s"], "unreachable": unreachable}
    wrong = assess("a", [leader, member("b", False), member("c", write=9.5)], []).wrong
    assert [text[:14] for text in wrong] == ["a: b gone for ", "c is reachable"]


def test_member_with_a_loopback_address_is_reported():
    alone = {**member("b"), "address": "127.0.0.1:7000"}
    (text,) = assess("a", [LEADER, alone, member("c")], []).wrong
    assert "b (127.0.0.1:7000) has a loopback address" in text
    assert "`pyraft members move b HOST:PORT`" in text
    assert not assess(
        "b", [{**one, "address": f"localhost:{7000 + i}"} for i, one in enumerate((LEADER, alone))], []
    ).wrong


def test_lagging_member_is_listed_as_degraded():
    members = [LEADER, member("b", applied_index=1), member("c", False), member("d"), member("e")]
    assert assess("a", members, []).ill == ["b"]


def test_problem_reported_by_several_members_is_listed_once():
    members = [
        LEADER | missing(c="3 s: refused"),
        member("b", **missing(c="4 s: refused")),
        member("c", False),
    ]
    assert assess("b", members, []).wrong == ["a, b: c at c:7000 is missing for 3 s: refused"]


# ── in a browser ──


def test_dashboard_accepts_a_token_from_the_keyboard_alone(protected, browser):
    browser.open(f"http://{protected.clients}/")
    browser.wait_for("requires a token")
    for token, answer in (("wrong", "does not recognize the token"), ("secret", "n1 is the leader")):
        browser.type(token)
        browser.press("Enter", 13)
        browser.wait_for(answer)
    assert browser.look("location.href") == f"http://{protected.clients}/"
    assert browser.look("localStorage.length + sessionStorage.length + document.cookie.length") == 0


def test_overview_shows_the_version_the_addresses_the_tolerance_and_labelled_charts(servers, browser):
    browser.set_width(1200)
    browser.open(f"http://{servers[0].clients}/")
    browser.wait_for("1 more voter may fail")
    eventually(lambda: all(server.clients in browser.text() for server in servers), "all members respond")

    assert browser.texts("header div") == [f"pyraft {__version__}"]
    assert [cells.split("\t")[2:5] for cells in browser.texts("#members tbody tr")] == [
        [server.raft.status().address, server.clients, __version__] for server in servers
    ]
    assert browser.texts(".chart h2") == ["Throughput", "Commit latency", "Replication lag"]
    for text, unit in zip(browser.texts(".chart"), ("per second", "milliseconds", "entries"), strict=True):
        assert re.search(rf"{unit}.*\s+[\d,]+\n[\d,]+\n0\n60 s ago\n30 s ago\nnow", text)


@pytest.mark.parametrize("store, tabs", [(False, ["Overview"]), (True, ["Overview", "Keys"])])
def test_plain_state_machine_has_no_class_version_and_keys_only_with_a_store(tmp_path, browser, store, tabs):
    with running(tmp_path, 1, fsm=Recorder(), store=store) as (server,):
        browser.open(f"http://{server.clients}/")
        browser.wait_for("n1 is the leader")
        assert browser.texts("nav a") == tabs
        assert "Class version" not in browser.texts("#figures dt")


def test_each_member_shows_its_code_version(tmp_path, browser):
    states = {"n1": type("Second", (Recorder, VersionedFSM), {"code_version": 2})(), "n2": Recorder()}
    with running(tmp_path, 2, each=lambda id: {"fsm": states[id]}) as servers:
        browser.open(f"http://{servers[1].clients}/")
        eventually(lambda: re.findall(r"code\s(\d)", browser.text()) == ["2", "1"])


def test_queue_table_does_not_count_delayed_items_as_ready(tmp_path, browser):
    with running(tmp_path, 1) as (server,):
        for query in ("", "", "?delay=86400"):
            assert send_http(server, "POST", f"/v1/queues/jobs{query}", b"item").status == 200
        browser.open(f"http://{server.clients}/")
        browser.wait_for("2 ready\n1 delayed")


def test_browser_event_source_receives_watch_events(servers, browser):
    browser.open(f"http://{servers[0].clients}/")
    browser.look(
        "void (window.told = [], new EventSource('/v1/watch?prefix=told').onmessage = one => told.push(one.data))"
    )
    eventually(lambda: browser.look("told.length"), "the snapshot arrives")

    assert send_http(servers[1], "PUT", "/v1/keys/told", b"red").status == 204

    eventually(lambda: browser.look("told.join().includes('red')"), "the change arrives")


def test_divergence_shows_in_the_status_the_metrics_and_the_browser(servers, browser, capsys):
    leader = leader_of(servers)
    asked, diverged = (one for one in servers if one is not leader)
    id, reports = diverged.raft.status().id, leader.raft._node.context.divergences
    browser.open(f"http://{asked.clients}/")

    reports.report(Divergence("state", (id,), True, 2, 7))
    try:
        browser.wait_for("follower, diverged")
        assert f"{id} has diverged" in browser.text()
        assert main(["status", "--servers", asked.clients]) == 5
        assert f"{id} diverged from the majority between log indexes 2 and 7" in capsys.readouterr().out
        status = send_http(asked, "GET", "/v1/status").json
        assert (status["healthy"], status["diverged"]) == (False, [id])
        assert re.search(rb"pyraft_diverged_members{.*} 1", send_http(leader, "GET", "/metrics").body)
    finally:
        reports.clear("state", id)

    browser.wait_for("all 3 members are healthy")


@contextmanager
def slow_disk(server, monkeypatch):
    """Block the server's log writes until the ``with`` block exits."""
    store, proceed = server.raft._node.context.state.log._store, threading.Event()
    write = store.store_logs

    def write_late(logs):
        assert proceed.wait(WAIT_TIMEOUT)
        write(logs)

    monkeypatch.setattr(store, "store_logs", write_late)
    try:
        yield
    finally:
        proceed.set()


def test_a_browser_shows_a_slow_follower_until_it_has_caught_up(servers, browser, monkeypatch):
    leader = leader_of(servers)
    slow = next(one for one in servers if one is not leader)
    id = slow.raft.status().id
    browser.open(f"http://{leader.clients}/")
    browser.wait_for("all 3 members are healthy")

    with slow_disk(slow, monkeypatch):
        futures = [leader.raft.apply(commands.add("n")) for _ in range(1200)]
        futures[-1].result(WAIT_TIMEOUT)  # the other two members form a quorum
        browser.wait_for(f"{id} is 1,2")
        browser.wait_for("behind: its disk is slow (the latest write took")
        (row,) = (text for text in browser.texts("#members tbody tr") if id in text)
        assert re.search(r"1,2\d\d entries behind", row)
        assert browser.texts(".chart .y span:first-child")[2] == "2,000"

    browser.wait_for("all 3 members are healthy")
    eventually(lambda: browser.text().count("up to date") == 3, "no member lags")
    assert "behind" not in browser.text()


@pytest.mark.nightly
def test_browser_escapes_markup_and_shows_member_failures_live(servers, browser):
    leader = leader_of(servers)
    server, third = (one for one in servers if one is not leader)
    browser.set_width(360, is_dark=True)
    browser.open(f"http://{server.clients}/")
    browser.wait_for("all 3 members are healthy")
    assert MARKUP in browser.text()
    assert browser.look("document.querySelectorAll('img').length") == 0
    assert browser.look("document.documentElement.scrollWidth") <= 360
    dark = browser.look("getComputedStyle(document.body).backgroundColor")
    browser.set_width(1200)
    assert browser.look("getComputedStyle(document.body).backgroundColor") != dark
    browser.look(
        "void getSelection().selectAllChildren(document.querySelector('#rest section:nth-child(2) td'))"
    )
    browser.look("void (window.seen = document.querySelector('#since').textContent)")
    eventually(
        lambda: browser.look("document.querySelector('#since').textContent !== seen"), "the page updates"
    )
    assert browser.look("String(getSelection())").strip() == MARKUP, "unchanged text must stay selected"
    assert not browser.complaints

    leader.stop()
    browser.wait_for("1 of 3 members is unreachable")
    (wrong,) = send_http(server, "GET", "/v1/status").json["wrong"]
    assert f"{leader.raft.status().id} (" in wrong
    third.stop()
    browser.wait_for("No quorum")
    server.stop()
    browser.wait_for("No update from")
