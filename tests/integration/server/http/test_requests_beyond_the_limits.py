"""Tests that every route rejects values beyond the limits before they reach the log."""

import msgpack
import pytest

from pyraft import (
    Client,
    CommandTooLargeError,
    ConfigError,
    Log,
    Replicated,
    SessionEndedError,
    SnapshotFailedError,
    command,
)
from pyraft.server import Gateway
from pyraft.store import Sessions, encode_call, extensions, read_answer
from pyraft.store.domain import replicated
from pyraft.testing import SimCluster
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.documents import Documents, array, nested, raw_put
from tests.support.http_clusters import running, send_http
from tests.support.simulated import QUICK

ARGUMENTS = {
    "extension": (b"\xd4\x00\x00", ConfigError, 400, "extension type 0"),
    "deep": (b"\x91" * 1000 + b"\xc0", ConfigError, 400, "100 levels"),
    "many": (array(2_000_000, b"\x90"), CommandTooLargeError, 413, "1,000,000 values"),
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """The leader, then a follower."""
    with running(tmp_path_factory.mktemp("cluster"), 2, lambda id: {"fsm": Documents()}) as servers:
        assert send_http(servers[0], "POST", "/v1/apply?timeout=30", raw_put(b"\xc0")).status == 200
        yield sorted(servers, key=lambda server: server.raft.leader_id != server.raft.status().id)


@pytest.mark.parametrize(("argument", "error", "status", "text"), ARGUMENTS.values(), ids=ARGUMENTS)
def test_a_command_is_rejected_on_every_route(cluster, argument, error, status, text):
    call = raw_put(argument)
    for server in cluster:
        answer = send_http(server, "POST", "/v1/apply", call)
        assert (answer.status, text in answer.body.decode()) == (status, True)
        # This skips the check in the HTTP route, as a follower of an older version does when it forwards.
        with pytest.raises(error, match=text):
            server._app.gateway.apply(call, WAIT_TIMEOUT).result(WAIT_TIMEOUT)
        with Client(server.clients, follow=False, timeout=WAIT_TIMEOUT) as client:
            with pytest.raises(error, match=text):
                client.apply(call).result()
            assert client.call(Documents.echo, 1).result() == 1
    assert cluster[0]._app.gateway.fsm.fsm.documents == {"a": None}


@pytest.mark.parametrize("path", ["/v1/read", "/v1/sessions/1"])
def test_a_body_with_millions_of_values_is_rejected_before_it_is_decoded(cluster, path):
    for server in cluster:
        answer = send_http(server, "POST", path, b"\x94\x01\x01\x01" + array(4_000_000, b"\x90"))
        assert (answer.status, "1,000,000 values" in answer.body.decode()) == (413, True)


class Prices(Replicated):
    def __init__(self):
        self.prices = {}

    @command
    def set(self, text):
        self.prices = {"tea": complex(text)} if text else {}

    @command
    def nest(self, depth):
        return nested(depth)

    @command
    def stamp(self):
        return msgpack.Timestamp(1)


def test_a_result_that_json_cannot_express_is_reported_as_applied(tmp_path):
    with running(tmp_path, 1, fsm=Prices()) as (server,):
        for call in (encode_call(Prices.nest, 100_000), encode_call(Prices.stamp)):
            answer = send_http(server, "POST", "/v1/apply?timeout=30", call)
            assert "the command was applied, but its result" in answer.body.decode()


def test_state_that_cannot_be_snapshotted_is_a_problem_until_a_snapshot_succeeds(tmp_path, monkeypatch):
    monkeypatch.setattr(replicated, "_TRIAL_NANOSECONDS", 0)  # A new cluster would stop at once.
    with (
        running(tmp_path, 1, fsm=Prices()) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT) as client,
    ):
        client.call(Prices.set, "1.10").result()
        with pytest.raises(SnapshotFailedError):
            server.raft.snapshot().result(WAIT_TIMEOUT)
        (problem,) = server.raft.status().problems
        assert "attribute prices" in problem
        assert "complex" in problem

        client.call(Prices.set, "").result()
        server.raft.snapshot().result(WAIT_TIMEOUT)
        eventually(lambda: not server.raft.status().problems, "the problem is cleared")


def test_a_retry_of_a_command_that_an_older_leader_admitted_gets_its_result(tmp_path):
    with running(tmp_path, 1, fsm=Documents()) as (server,):
        gateway, call = server._app.gateway, raw_put(msgpack.packb(nested(200)))
        session = gateway.open_session(600.0, WAIT_TIMEOUT).result(WAIT_TIMEOUT).id
        server.raft.apply_log(Log(data=call, extensions=extensions.do(session, 1, 1))).result(WAIT_TIMEOUT)

        (answer,) = gateway.do(session, 1, 1, [call]).result(WAIT_TIMEOUT).answers

        assert read_answer(answer) == nested(200)
        with pytest.raises(ConfigError, match="100 levels"):
            gateway.do(session, 2, 1, [call]).result(WAIT_TIMEOUT)


@pytest.mark.parametrize("is_session_over", [False, True])
def test_a_retry_is_not_rejected_if_the_previous_leader_has_logged_the_command(is_session_over):
    call = raw_put(msgpack.packb(nested(200)))
    with SimCluster(3, 1, fsm=lambda: Sessions(Documents()), config=QUICK) as cluster:
        old = cluster.leader()
        session = read_answer(old.raft.apply_log(Log(extensions=extensions.open_session(600.0))).result(5))
        others = [server for server in cluster.servers.values() if server is not old]
        gateways = {one.id: Gateway(one.raft, one.fsm, runtime=one.raft._runtime) for one in others}
        # Otherwise, the command would wait behind the entry that raises the version.
        cluster.run_until(lambda: all(one.fsm.cluster_version > 1 for one in cluster.servers.values()))
        cluster.run(1)
        for server in others:
            cluster.network.slow(server.address, old.address, 1.0)  # The old leader cannot commit.
            cluster.slow_disk(server, 0.02)
        old.raft.apply_log(Log(data=call, extensions=extensions.do(session, 1, 1)))
        if is_session_over:
            old.raft.apply_log(Log(extensions=extensions.end_session(session)))
        cluster.run(0.05)
        cluster.crash(old)
        cluster.run_until(lambda: any(one.raft.leader_id == one.id for one in others))
        (new,) = (one for one in others if one.raft.leader_id == one.id)
        assert not new.fsm.fsm.documents

        retry = gateways[new.id].do(session, 1, 1, [call], timeout=5.0)
        cluster.run_until(retry.done)

        if is_session_over:
            assert isinstance(retry.exception(), SessionEndedError)
        else:
            assert read_answer(retry.result().answers[0]) == nested(200)
        assert new.fsm.fsm.documents == {"a": nested(200)}
