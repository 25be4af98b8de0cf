"""Tests for the HTTP routes of client sessions, on both the leader and a follower."""

import json
from base64 import b64decode
from http.client import HTTPConnection
from math import inf
from threading import Event

import pytest

from pyraft import FSM, Replicated, command, query
from pyraft.server import AccessList
from pyraft.server.http.messages import MemoryBudget
from pyraft.store import commands, encode_call, extensions, read_answer
from pyraft.store._encoding.codec import pack, unpack
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader, any_follower, running, send_http


@pytest.fixture(scope="module")
def servers(tmp_path_factory, http_path):
    with running(tmp_path_factory.mktemp("servers")) as servers:
        # Reads report index 0 until the store has applied a command.
        assert send_http(servers[0], "PUT", "/v1/keys/first", b"").status == 204
        yield servers


@pytest.fixture(params=["leader", "follower"])
def server(servers, request):
    return agreed_leader(servers) if request.param == "leader" else any_follower(servers)


def open_session(server, ttl=30):
    answer = send_http(server, "POST", f"/v1/sessions?ttl={ttl}")
    assert answer.status == 200
    version, session, max_bytes = unpack(answer.body)
    assert (version, max_bytes > 1_000_000) == (1, True)
    return session


def do(server, session, number, below, *several):
    return send_http(server, "POST", f"/v1/sessions/{session}", pack([1, number, below, several]))


def values(answer):
    assert answer.status == 200, answer.body
    _, index, answers = unpack(answer.body)
    assert index > 0
    return [read_answer(one) for one in answers]


def read(server, *reads, max_age=0.0, seen=0):
    return values(send_http(server, "POST", "/v1/read", pack([1, max_age, seen, reads])))


def test_commands_are_applied_exactly_once_and_in_order(server):
    session = open_session(server)
    key = f"n{session}"
    for _ in range(3):
        assert values(do(server, session, 1, 1, commands.add(key), commands.add(key))) == [1, 2]
    assert do(server, session, 4, 3, commands.add(key)).status == 503  # sequence number 3 is missing
    assert values(do(server, session, 3, 3, commands.add(key))) == [3]
    assert values(send_http(server, "POST", f"/v1/sessions/{session}")) == []
    assert send_http(server, "DELETE", f"/v1/sessions/{session}").status == 204
    assert send_http(server, "DELETE", f"/v1/sessions/{session}").status == 410
    assert send_http(server, "POST", f"/v1/sessions/{session}").status == 410
    assert do(server, session, 4, 4, commands.add(key)).status == 410
    assert read(server, ["get", key])[0][0] == b"3"


def test_response_over_the_memory_budget_is_not_reported_as_a_rejection(server, monkeypatch):
    send_http(server, "DELETE", "/v1/keys/budget")
    session = open_session(server)
    assert do(server, session, 1, 1, commands.enqueue("budget", bytes(100_000))).status == 200
    batch = pack([1, 2, 2, [commands.acquire("budget")]])
    monkeypatch.setattr(server._app, "_budget", MemoryBudget(1000))  # as if other requests held the rest
    assert send_http(server, "POST", "/v1/keys/budget?add=5").body == b"5\n"
    assert send_http(server, "POST", f"/v1/sessions/{session}", batch).status == 504
    monkeypatch.undo()
    assert len(values(do(server, session, 2, 2, commands.acquire("budget")))[0][2]) == 100_000


def test_every_member_sends_the_leader_header(servers, server):
    leader = next(one for one in servers if one.raft.status().id == one.raft.leader_id)
    eventually(
        lambda: send_http(server, "POST", "/v1/sessions/1").headers["pyraft-leader"] == leader.clients,
        "the server knows the leader's client address",
    )


def test_one_request_carries_several_reads(server):
    session = open_session(server)
    name = f"r{session}"
    puts = [commands.write({f"{name}/{n}": b"%d" % n}) for n in range(3)]
    one, two, three = values(do(server, session, 1, 1, *puts))
    ticket, token, _, _ = values(do(server, session, 4, 4, commands.acquire(name, 1, b"me")))[0]
    assert read(
        server,
        ["get", f"{name}/1"],
        ["get", "no such key"],
        ["list", f"{name}/", f"{name}/0", 1],
        ["holders", name],
        ["loans", session],
        seen=token,
        max_age=inf,
    ) == [
        [b"1", two],
        None,
        [[[f"{name}/1", b"1", two]], True],
        [[b"me", token]],
        [[name, ticket, token, b"", 1]],
    ]
    assert one < two < three
    answer = send_http(server, "POST", "/v1/read", pack([1, 0.0, 0, [["get", 5], ["get", f"{name}/2"]]]))
    _, _, (bad, good) = unpack(answer.body)
    assert read_answer(good) == [b"2", three]
    with pytest.raises(Exception, match="does not recognize the read"):
        read_answer(bad)


def test_grants_are_returned_only_to_their_own_client(server):
    session = open_session(server, 30.000001)
    take = commands.acquire(f"loans{session}", 1)
    first, second = [ticket for ticket, *_ in values(do(server, session, 1, 1, take, take))]
    (loan,) = read(server, ["loans", session])[0]
    assert loan[1] == first
    for ttl, tickets, found in (
        (30.000001, [first, second], [loan]),
        (30.000001, [second], []),
        (30.000002, [first], []),
    ):
        assert read(server, ["loans", session, ttl, tickets]) == [found]


def test_batch_of_large_reads_returns_only_the_first_value(server):
    session = open_session(server)
    values(do(server, session, 1, 1, commands.write({"large": bytes(3_000_000)})))
    assert [len(value) for value, _ in read(server, *[["get", "large"]] * 3)] == [3_000_000]
    assert send_http(server, "DELETE", "/v1/keys/large").status == 204


def events(server, session):
    host, port = server.clients.rsplit(":", 1)
    connection = HTTPConnection(host, int(port), timeout=WAIT_TIMEOUT)
    try:
        connection.request("GET", f"/v1/sessions/{session}/news")
        response = connection.getresponse()
        assert response.status == 200
        while line := response.readline():
            if line.startswith(b"data: "):
                yield json.loads(line[6:])
    finally:
        connection.close()


def test_notification_stream_reports_grants_and_session_end(server):
    first, second = open_session(server), open_session(server)
    name = f"news{first}"
    ((held, _, _, _),) = values(do(server, first, 1, 1, commands.acquire(name)))
    values(do(server, second, 1, 1, commands.enqueue(name, b"job")))
    stream = events(server, first)
    loans = []
    while not loans:
        loans = next(stream)["loans"]
    assert [(loan["shelf"], loan["ticket"], b64decode(loan["item"]), loan["attempt"]) for loan in loans] == [
        (name, held, b"job", 1)
    ]
    waits = events(server, second)
    assert next(waits) == {"whole": True, "loans": []}
    values(do(server, second, 2, 2, commands.acquire(name)))
    assert send_http(server, "DELETE", f"/v1/sessions/{first}").status == 204
    assert next(stream) == {"ended": True}
    assert list(stream) == []
    (loan,) = next(waits)["loans"]
    assert (loan["shelf"], loan["attempt"]) == (name, 2)
    waits.close()
    assert send_http(server, "GET", f"/v1/sessions/{first}/news").status == 410


def test_session_with_the_same_id_from_another_cluster_is_rejected(server):
    ours, theirs = 30.0000001, 30.0000002
    session = open_session(server, ours)
    write = commands.add(f"other{session}")

    def write_with(ttl):
        return send_http(server, "POST", f"/v1/sessions/{session}", pack([1, 1, 1, [write], ttl]))

    assert write_with(theirs).status == 410
    assert send_http(server, "POST", f"/v1/sessions/{session}", pack([1, 1, 1, [], theirs])).status == 410
    assert send_http(server, "GET", f"/v1/sessions/{session}/news?ttl={theirs}").status == 410
    assert send_http(server, "DELETE", f"/v1/sessions/{session}?ttl={theirs}").status == 410
    assert values(write_with(ours)) == [1]
    assert send_http(server, "DELETE", f"/v1/sessions/{session}?ttl={ours}").status == 204


def test_invalid_command_is_identified_and_its_batch_is_not_applied(server):
    session = open_session(server)
    answer = do(server, session, 1, 1, commands.add("never"), b"rubbish", commands.add("never"))
    assert (answer.status, answer.json["number"]) == (400, 2)
    assert read(server, ["get", "never"]) == [None]


@pytest.mark.parametrize(
    ("status", "method", "path", "body"),
    [
        (400, "POST", "/v1/sessions?ttl=0", b""),
        (400, "POST", "/v1/sessions?ttl=nan", b""),
        (400, "POST", "/v1/sessions?ttl=1e9", b""),
        (404, "POST", "/v1/sessions/x", b""),
        (404, "POST", f"/v1/sessions/{1 << 63}", b""),
        (404, "POST", "/v1/sessions/1/2", b""),
        (405, "GET", "/v1/sessions//news", b""),
        (405, "GET", "/v1/sessions/1", b""),
        (410, "POST", "/v1/sessions/999999", b""),
        (410, "GET", "/v1/sessions/999999/news", b""),
        (400, "POST", "/v1/sessions/1", b"x"),
        (400, "POST", "/v1/sessions/1", pack([1, 0, 0, [b""]])),
        (400, "POST", "/v1/sessions/1", pack([1, 1, 2, [b""]])),
        (400, "POST", "/v1/sessions/1", pack([1, -1, -1, []])),
        (400, "POST", "/v1/sessions/1", pack([1, 1, 1, ["text"]])),
        (400, "POST", "/v1/sessions/1", pack([1, 1, 1, [[b"", -1.0]]])),
        (413, "POST", "/v1/sessions/1", pack([1, 1, 1, [b""] * 1025])),
        (413, "POST", "/v1/sessions/1", pack([1, 1, 1, [bytes(600_000)] * 2])),
        (400, "POST", "/v1/read", b""),
        (400, "POST", "/v1/read", pack([1, 0.0, 0, []])),
        (400, "POST", "/v1/read", pack([1, -1.0, 0, [["get", "a"]]])),
        (400, "POST", "/v1/read", pack([1, 0.0, 0, "text"])),
        (413, "POST", "/v1/read", pack([1, 0.0, 0, [0] * 1025])),
        (400, "PUT", "/v1/keys/a?ttl=0", b""),
        (400, "PUT", "/v1/keys/a?ttl=-5", b""),
    ],
)
def test_invalid_request_is_rejected_with_a_reason(server, status, method, path, body):
    answer = send_http(server, method, path, body)
    assert (answer.status, bool(answer.json["error"])) == (status, True)


def test_key_expires_after_its_ttl(server):
    assert send_http(server, "PUT", "/v1/keys/short?ttl=0.3", b"1").status == 204
    assert send_http(server, "PUT", "/v1/keys/long?ttl=60", b"1").status == 204
    eventually(lambda: send_http(server, "GET", "/v1/keys/short").status == 404, "the key expires")
    assert send_http(server, "GET", "/v1/keys/long").status == 200


class Accounts(Replicated):
    def __init__(self):
        self.balance = {}

    @command
    def deposit(self, name: str, amount: int) -> int:
        if amount <= 0:
            raise ValueError("nothing to deposit")
        self.balance[name] = self.balance.get(name, 0) + amount
        return self.balance[name]

    @query
    def total(self) -> int:
        return sum(self.balance.values())


def test_commands_and_queries_of_a_replicated_class(tmp_path):
    with running(tmp_path, size=1, fsm=Accounts()) as (server,):
        session = open_session(server)
        deposit = encode_call(Accounts.deposit, "ann", 5)
        assert values(do(server, session, 1, 1, deposit, deposit)) == [5, 10]
        assert values(do(server, session, 2, 2, deposit)) == [10]
        assert read(server, ["query", encode_call(Accounts.total)]) == [10]
        assert do(server, session, 3, 3, b"not a call").json["number"] == 3
        assert b"ClassVersionTooLow" in do(server, session, 3, 3, pack([1, "steal", []])).body
        assert send_http(server, "POST", "/v1/apply", pack([1, "steal", []])).status == 400
        assert send_http(server, "GET", f"/v1/sessions/{session}/news").status == 501


class BlockingFsm(FSM):
    """A state machine that blocks in ``apply`` until the test releases it."""

    def __init__(self):
        self.proceed = Event()

    def apply(self, log):
        self.proceed.wait(WAIT_TIMEOUT)
        return len(log.data)

    def snapshot(self):
        return b""

    def restore(self, source):
        pass


def test_slow_command_times_out_and_a_retry_returns_its_result(tmp_path):
    fsm = BlockingFsm()
    with running(tmp_path, size=1, fsm=fsm) as (server,):
        session = open_session(server)
        command = pack([1, 1, 1, [b"four"]])
        assert send_http(server, "POST", f"/v1/sessions/{session}?timeout=0.1", command).status == 504
        assert send_http(server, "POST", "/v1/apply?timeout=0.1", b"x").status == 504
        too_many = pack([1, 2, 1, [b""] * 1024])  # exceeds the limit together with the command in flight
        assert send_http(server, "POST", f"/v1/sessions/{session}?timeout=1", too_many).status == 503
        fsm.proceed.set()
        assert values(send_http(server, "POST", f"/v1/sessions/{session}", command)) == [4]


def test_read_only_token_cannot_open_a_session(tmp_path):
    import hashlib

    digests = [(right, right, hashlib.sha256(right.encode()).hexdigest()) for right in ("read", "write")]
    with running(tmp_path, size=1, rights=AccessList(digests)) as (server,):
        reads = pack([1, 0.0, 0, [["get", "a"]]])
        for right, allowed in (("read", 403), ("write", 200)):
            asked = {"Authorization": f"Bearer {right}"}
            assert send_http(server, "POST", "/v1/sessions", **asked).status == allowed
            assert send_http(server, "POST", "/v1/read", reads, **asked).status == 200
        assert send_http(server, "POST", "/v1/sessions").status == 401


def test_sessions_beyond_the_limit_are_rejected(tmp_path):
    with running(tmp_path, size=1) as (server,):
        from pyraft import Log

        server.raft.apply_log(Log(extensions=extensions.set_limit("sessions", 1))).result(WAIT_TIMEOUT)
        session = open_session(server)
        assert send_http(server, "POST", "/v1/sessions").status == 507
        assert send_http(server, "DELETE", f"/v1/sessions/{session}").status == 204
        open_session(server)
