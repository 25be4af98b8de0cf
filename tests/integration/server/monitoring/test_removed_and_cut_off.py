"""What the dashboard and the commands say on a member that was removed, or whose network fails."""

import json
import re
import threading
from contextlib import ExitStack

import pytest

from pyraft import Client, ReloadableConfig
from pyraft.cli.main import main
from pyraft.messages import AppendEntriesRequest, AskRequest
from pyraft.raft import RaftInternals
from pyraft.server import Server
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, send_http
from tests.support.serve_processes import pyraft

STALE_NOTES = "#rest section > p"


class Members:
    """Servers on a network that can be partitioned. The first one leads."""

    def __init__(self, root, stack):
        self.network, self._root, self._stack = InmemNetwork(), root, stack

    def start(self, id, **options):
        options = {"config": config(leader_lease_timeout=0.1), **options}
        options["transport"] = InmemTransport(self.network, id)
        server = Server(self._root / id, id=id, clients="127.0.0.1:0", **options)
        self._stack.enter_context(server)
        server._transfer_leadership = lambda: None
        return server

    def found(self, size):
        ids = {f"n{number}": f"n{number}" for number in range(1, size + 1)}
        servers = [self.start(id, bootstrap=ids) for id in ids]
        if (leader := agreed_leader(servers)) is not servers[0]:
            leader.raft.leadership_transfer("n1").result(WAIT_TIMEOUT)
            agreed_leader(servers)
        return servers


@pytest.fixture
def members(tmp_path):
    with ExitStack() as stack:
        yield Members(tmp_path, stack)


def time_out(server):
    """Shorten the timeouts of a server that has no leader any more, so that it notices soon."""
    server.raft.reload_config(ReloadableConfig(heartbeat_timeout=0.1, election_timeout=0.1))


def stop_replicating_to_removed(leader):
    """Let n2 lead, because the leader that has removed a server keeps sending to it for a while."""
    leader.raft.leadership_transfer("n2").result(WAIT_TIMEOUT)


def status(server):
    return send_http(server, "GET", "/v1/status").json


def test_page_of_a_removed_member_says_so_and_marks_its_tables(members, browser):
    leader, successor, removed, _ = members.found(4)
    with Client(leader.clients, timeout=WAIT_TIMEOUT) as client, client.lock("report"):
        browser.open(f"http://{removed.clients}/")
        browser.wait_for("report")
        assert "stale" not in browser.text().lower()
        leader.raft.remove_server("n3").result(WAIT_TIMEOUT)
        eventually(RaftInternals(removed.raft).find_removal)
        stop_replicating_to_removed(leader)

    headline = "n3 was removed from its cluster. n2 is the leader, and all 3 members are healthy"
    browser.wait_for_texts("#health.ill b", [headline])
    assert browser.look("document.title") == "▲ n3 was removed · pyraft"
    assert browser.texts("#rest h2") == ["Leaders", "Locks", "Sessions"]
    assert browser.texts(STALE_NOTES) == ["Stale: n3 was removed, so this table may be out of date."] * 3
    assert browser.text().count("(stale)") == 2
    time_out(removed)
    browser.wait_for("if n3 was removed intentionally, shut n3 down")
    assert "No leader since" not in browser.text()

    members.network.partition("n3")
    browser.wait_for_texts("#health.down b", ["n3 was removed from its cluster, and finds no leader"])
    assert browser.look("document.title") == "■ n3 was removed · pyraft"

    members.network.heal()
    removed.raft.reload_config(successor.raft.reloadable_config())
    successor.raft.add_voter("n3", "n3").result(WAIT_TIMEOUT)
    browser.wait_for("all 4 members are healthy")
    browser.wait_for_texts(STALE_NOTES, [])
    assert not browser.complaints


def test_page_of_a_partitioned_member_is_stale_and_then_learns_of_its_removal(members, browser, monkeypatch):
    monkeypatch.setattr("pyraft.core.roles.probes._PROBE_INTERVAL", 0.1)
    leader, _, cut_off = members.found(3)
    with Client(leader.clients, timeout=WAIT_TIMEOUT) as client, client.lock("report"):
        browser.open(f"http://{cut_off.clients}/")
        browser.wait_for("report")
        members.network.partition("n3")
    time_out(cut_off)

    browser.wait_for("No quorum: 1 of 3 voters")
    assert browser.look("document.title") == "■ no quorum · pyraft"
    assert browser.texts(STALE_NOTES) == ["Stale: n3 has no leader, so this table may be out of date."] * 2

    members.start("n4", standby=True)
    leader.raft.change_members({id: id for id in ("n1", "n2", "n4")}).result(WAIT_TIMEOUT)
    stop_replicating_to_removed(leader)
    members.network.heal()

    headline = "n3 was removed from its cluster. n2 is the leader, and all 3 members are healthy"
    browser.wait_for_texts("#health b", [headline])
    assert browser.texts("#members tbody b") == ["n1", "n2", "n4"]
    assert "3 of 3" in browser.texts("#figures dd")
    assert [server.id for server in cut_off.raft.status().configuration.servers] == ["n1", "n2", "n3"]
    assert [member["id"] for member in status(cut_off)["members"]] == ["n1", "n2", "n4"]
    assert status(cut_off)["headline"] == headline


def assert_no_verdict_on_the_others(browser):
    assert not re.findall("healthy|unreachable|unavailable|restart|[Nn]o quorum|No leader", browser.text())
    assert browser.texts("#figures dd")[:4] == ["–", "unknown"] * 2


@pytest.mark.parametrize("stops_at_once", [False, True])
def test_page_of_a_removed_leader_says_so_and_judges_no_other_member(members, browser, stops_at_once):
    """The process stops soon after the removal. An update may fall between the two, or may not."""
    leader, *others = members.found(4)
    browser.open(f"http://{leader.clients}/")
    browser.wait_for("all 4 members are healthy")
    is_paused, resume = threading.Event(), threading.Event()
    leader._http.loop.call_soon_threadsafe(lambda: (is_paused.set(), resume.wait(WAIT_TIMEOUT)))
    assert is_paused.wait(WAIT_TIMEOUT)

    leader.raft.remove_server("n1").result(WAIT_TIMEOUT)
    assert leader.raft.wait_stopped(WAIT_TIMEOUT)
    if stops_at_once:
        leader._app.close()
    resume.set()

    headline = "n1 was removed from its cluster, and has shut down"
    browser.wait_for_texts("#health.ill b", [headline])
    if not stops_at_once:
        reported = status(leader)
        assert (reported["headline"], reported["healthy"]) == (headline, False)
        assert [member["answers"] for member in reported["members"]] == [None] * 3
    leader.stop()
    browser.wait_for("No update from n1")
    assert browser.texts("#health b") == [headline]
    assert browser.texts("#members td:nth-child(2)") == ["status unknown"] * 3
    assert browser.look("[...find('#others').children].map(link => link.host)") == [s.clients for s in others]
    assert_no_verdict_on_the_others(browser)


@pytest.mark.nightly
def test_page_of_a_leader_does_not_call_it_unreachable_while_it_removes_itself(members, browser):
    leader, *_ = members.found(3)
    members.network.drop(when=lambda message: isinstance(message, AppendEntriesRequest) and message.entries)
    leader.raft.reload_config(ReloadableConfig(heartbeat_timeout=600, election_timeout=600))
    leader.raft.remove_server("n1").add_done_callback(lambda future: future.exception())
    browser.open(f"http://{leader.clients}/")
    browser.wait_for("The leader n1 is leaving the cluster")


@pytest.mark.nightly
def test_page_of_a_member_that_has_shut_down_judges_no_other_member(members, browser):
    _, stopped, _ = members.found(3)
    stopped.raft.shutdown().result(WAIT_TIMEOUT)
    browser.open(f"http://{stopped.clients}/")

    browser.wait_for_texts("#health.down b", ["n2 has shut down"])
    assert browser.look("document.title") == "■ n2 has shut down · pyraft"
    assert_no_verdict_on_the_others(browser)


@pytest.mark.parametrize("has_noticed", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_page_of_a_removed_member_claims_no_health_after_a_start(members, browser, monkeypatch, has_noticed):
    monkeypatch.setattr("pyraft.core.roles.probes._PROBE_INTERVAL", 0.1)
    leader, _, _, removed = members.found(4)
    assert send_http(leader, "PUT", "/v1/keys/colour", b"red").status == 204
    if not has_noticed:
        removed.stop()
    leader.raft.remove_server("n4").result(WAIT_TIMEOUT)
    if has_noticed:
        eventually(RaftInternals(removed.raft).find_removal)
        removed.stop()
    stop_replicating_to_removed(leader)
    removed = members.start("n4", config=config(600, leader_lease_timeout=0.1))  # It asks no peer for now.
    browser.open(f"http://{removed.clients}/")

    headline = "n4 has not heard from the leader, n2"
    browser.wait_for_texts("#health.ill b", [headline])
    assert browser.look("document.title") == "▲ n4 has no contact · pyraft"
    assert_no_verdict_on_the_others(browser)
    assert browser.text().count("follower, no contact") == (not has_noticed)
    assert headline in pyraft("status", servers=[removed])

    time_out(removed)
    browser.wait_for("n4 was removed from its cluster. n2 is the leader, and all 3 members are healthy")
    browser.look("location.hash = 'keys'")
    browser.wait_for("It has received no change since before it started")


def test_page_of_a_restarted_member_says_whom_it_has_not_heard_from(members, browser):
    _, _, restarted = members.found(3)
    restarted.stop()
    members.network.partition("n3")
    restarted = members.start("n3", config=config(600))
    browser.open(f"http://{restarted.clients}/")

    browser.wait_for_texts("#health.ill b", ["n3 has not heard from the other members yet"])
    assert_no_verdict_on_the_others(browser)


def test_keys_of_a_removed_member_come_without_a_wait_and_with_their_age(members, browser):
    leader, _, removed = members.found(3)
    assert send_http(leader, "PUT", "/v1/keys/colour", b"red").status == 204
    leader.raft.remove_server("n3").result(WAIT_TIMEOUT)
    eventually(RaftInternals(removed.raft).find_removal)
    stop_replicating_to_removed(leader)
    browser.open(f"http://{removed.clients}/")
    browser.wait_for("n2 is the leader")

    browser.click("a[href='#keys']")

    browser.wait_for_texts("#keys .data", ["colour", "red"])
    (notice,) = browser.texts("#notice")
    assert re.match(
        r"n3 was removed, so these keys are an old copy. It has received no change since \d", notice
    )
    requests = browser.look("performance.getEntriesByType('resource').map(item => item.name)")
    assert {"max_age=inf" in url for url in requests if "/v1/keys" in url} == {True}
    removed.stop()
    browser.wait_for("connection failed. Retrying. n3 was removed")


def test_commands_on_a_removed_member_say_so_at_once(members, tmp_path, capsys):
    leader, _, removed = members.found(3)
    home, file = tmp_path / "n3", tmp_path / "file"
    pyraft("backup", home, file)
    assert json.loads(pyraft("status", home, "--json"))["removed"] is None
    leader.raft.remove_server("n3").result(WAIT_TIMEOUT)
    eventually(RaftInternals(removed.raft).find_removal)
    assert "n3 was removed from its cluster. n1 is the leader" in pyraft("status", home)
    stop_replicating_to_removed(leader)
    time_out(removed)
    eventually(RaftInternals(removed.raft).removal)

    advice = f"Run the command on n1 instead, or with --servers {leader.clients}"
    for command in (
        *(["backup", file], ["restore", file], ["verify"], ["migrate"], ["members", "remove", "n2"]),
        *(["get", "a"], ["put", "a", "b"], ["watch"], ["lock", "a", "true"]),
    ):
        pyraft(*command, "--servers", home, "--timeout", 60, code=3)
        assert capsys.readouterr().err == f"pyraft: n3 was removed from its cluster. {advice}\n"

    # An address may be a load balancer's, and a further one may lead to a member.
    pyraft("get", "a", "--timeout", 0.2, servers=[removed], code=3)
    assert "Run the command on" not in capsys.readouterr().err
    pyraft("put", "a", "b", servers=[removed, leader])


def test_strict_check_fails_only_for_the_directory_of_a_removed_member(members, tmp_path, capsys):
    leader, _, removed = members.found(3)
    leader.raft.remove_server("n3").result(WAIT_TIMEOUT)
    eventually(RaftInternals(removed.raft).find_removal)
    for way in [tmp_path / "n1"], ["--servers", f"{removed.clients},{leader.clients}"]:
        eventually(lambda way=way: main(["status", *map(str, way), "--strict"]) == 0, "the cluster is ready")
    capsys.readouterr()

    checked = json.loads(pyraft("status", tmp_path / "n3", "--strict", "--json", code=1))

    assert checked["not_ready"] == ["n3 is not a member of the cluster"]
    pyraft("status", tmp_path / "n3")


@pytest.mark.parametrize(
    ("asked", "timeout", "late"),
    [("n1", 0.1, "n2 and n3"), ("n2", 0.1, "n1 and n3"), ("n2", 10, "n1 and n3")],
)
def test_status_requests_that_time_out_are_no_loss_of_the_quorum(members, tmp_path, asked, timeout, late):
    members.found(3)
    members.network.drop(when=lambda message: isinstance(message, AskRequest))

    output = pyraft("status", tmp_path / asked, "--timeout", timeout)

    assert f"n1 is the leader, but the status of {late} has timed out" in output
    pyraft("status", tmp_path / asked, "--timeout", 0.1, "--strict", code=1)


def test_page_reports_no_loss_of_the_quorum_if_only_its_requests_time_out(members, browser):
    leader, *_ = members.found(3)
    members.network.drop(when=lambda message: isinstance(message, AskRequest))
    browser.open(f"http://{leader.clients}/")
    browser.wait_for_texts("#health.ill b", ["n1 is the leader, but the status of n2 and n3 has timed out"])


@pytest.mark.parametrize("asked", ["n1", "n2"])
def test_silent_members_are_a_loss_of_the_quorum(members, tmp_path, asked):
    """The request ends before the member has noticed, but well after the last heartbeat."""
    members.found(3)
    members.network.partition(asked)
    assert "No quorum" in pyraft("status", tmp_path / asked, "--timeout", 2.2, code=1)


def test_stopped_members_are_a_loss_of_the_quorum_at_once(members, tmp_path):
    _, *followers = members.found(3)
    for follower in followers:
        follower.stop()
    assert "No quorum" in pyraft("status", tmp_path / "n1", code=1)
