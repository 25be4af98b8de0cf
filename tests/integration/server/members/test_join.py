"""Tests for joining a cluster, rejoining after disk loss, and client authentication."""

import hashlib
import ssl
from http.client import HTTPSConnection

import pytest

from pyraft import ConfigError, NotAppliedError, RaftShutdownError
from pyraft.core.replication.append_entries import RequestBuilder
from pyraft.errors import NotDeliveredError
from pyraft.futures import RaftFuture
from pyraft.raft import RaftInternals
from pyraft.runtime.threads import ThreadRuntime
from pyraft.server import AccessList, Authorizer, Server
from pyraft.server.gateway.membership import JoinHandler
from pyraft.server.http.messages import Request
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running, send_http
from tests.support.http_proxies import NormalizingProxy
from tests.support.ports import free_ports


@pytest.fixture(autouse=True)
def retry_often(monkeypatch):
    monkeypatch.setattr("pyraft.server.join._RETRY_SECONDS", 0.2)
    monkeypatch.setattr("pyraft.server.join._MAX_CLUSTER_CHECKS", 50)  # Keep checking for ten seconds.


def member(root, id, join, port):
    return Server(
        root / id, id=id, address=f"127.0.0.1:{port}", clients="127.0.0.1:0", join=join, config=config()
    )


@pytest.mark.parametrize("port", ["clients", "members"])
def test_server_joins_and_rejoins_with_and_without_its_disk(tmp_path, port):
    with running(tmp_path, 1) as (first,):
        assert send_http(first, "PUT", "/v1/keys/a", b"1").status == 204
        where = first.clients if port == "clients" else first.raft.status().address
        (own,) = free_ports(1)
        for home in (tmp_path, tmp_path, tmp_path / "new disk"):
            with member(home, "n2", where, own) as second:
                # A wiped member may receive its old membership before the leader removes it and adds it again.
                assert second._joining.join(WAIT_TIMEOUT)
                eventually(
                    lambda second=second: second.raft.status().configuration.is_voter("n2"),
                    "the server is a voter",
                )
                assert send_http(second, "GET", "/v1/keys/a").body == b"1"
                assert send_http(second, "PUT", "/v1/keys/b", b"2").status == 204
                if home != tmp_path:
                    assert send_http(first, "DELETE", "/v1/members/n2").status == 204


@pytest.mark.quick
def test_join_ends_if_only_its_response_is_lost(tmp_path, monkeypatch):
    def lose_response(raft, target, id, address):
        requests.append(first.raft.add_voter(id, address).result(WAIT_TIMEOUT))
        raise OSError("connection reset")

    requests = []
    monkeypatch.setattr("pyraft.server.join._request_join", lose_response)
    with running(tmp_path, 1) as (first,), member(tmp_path, "n2", first.clients, *free_ports(1)) as second:
        assert second._joining.join(WAIT_TIMEOUT) and len(requests) == 1


@pytest.mark.quick
def test_interrupted_rebuild_does_not_take_an_old_configuration_for_its_success(tmp_path, monkeypatch):
    build, requests = RequestBuilder.build, []

    def build_until_removal(self, next_index, *arguments, probe=False):
        return build(self, next_index, *arguments, probe=probe) if probe or next_index < removal else None

    def interrupted(*arguments):
        requests.append(arguments)
        raise OSError("the leader has restarted")

    def asks_again(server):
        eventually(lambda: server.raft.status().configuration.find("n2"), "it has the old configuration")
        seen = len(requests)
        eventually(lambda: len(requests) > seen + 1, "it asks again")

    monkeypatch.setattr("tests.support.http_clusters.config", lambda: config(max_append_entries=1))
    with running(tmp_path, 1) as (first,):
        (own,) = free_ports(1)
        with member(tmp_path / "lost", "n2", first.clients, own) as second:
            assert second._joining.join(WAIT_TIMEOUT)
            first.raft.remove_server("n2").result(WAIT_TIMEOUT)
        removal = first.raft.status().configuration_index
        with monkeypatch.context() as held:
            held.setattr(RequestBuilder, "build", build_until_removal)
            held.setattr("pyraft.server.join._request_join", interrupted)
            with member(tmp_path, "n2", first.clients, own) as second:
                first.raft.add_voter("n2", f"127.0.0.1:{own}").add_done_callback(RaftFuture.exception)
                asks_again(second)
            with member(tmp_path, "n2", first.clients, own) as second:
                asks_again(second)
                held.undo()
                assert second._joining.join(WAIT_TIMEOUT)
                eventually(lambda: first.raft.status().configuration.is_voter("n2"), "it is a voter")


@pytest.mark.parametrize("port", ["clients", "members"])
def test_joining_with_a_data_directory_of_another_cluster_is_reported(tmp_path, caplog, port):
    (own,) = free_ports(1)
    with running(tmp_path / "old", 1) as (old,):
        assert send_http(old, "PUT", "/v1/keys/a", b"old").status == 204
        address = old.raft.status().address
    with Server(
        tmp_path / "n2",
        id="n2",
        address=f"127.0.0.1:{own}",
        clients="127.0.0.1:0",
        bootstrap={"n2": f"127.0.0.1:{own}"},
        config=config(),
    ) as other:
        again = Server(
            tmp_path / "old" / "n1",
            id="n1",
            address=address,
            clients="127.0.0.1:0",
            join=other.clients if port == "clients" else f"127.0.0.1:{own}",
            config=config(),
        )
        with again:
            eventually(
                lambda: "of a cluster that does not include 'n2'" in caplog.text, "the problem is reported"
            )


def test_joining_with_a_duplicate_id_does_not_replace_the_member(tmp_path):
    """This happens when the second server's command line is copied for the third."""
    with running(tmp_path, 1) as (first,):
        second_at, third_at = free_ports(2)
        with member(tmp_path, "n2", first.clients, second_at) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "the server is a voter")
            before = second.raft.get_configuration().configuration
            for id in ("n2", "n1"):
                with member(tmp_path / "third", id, first.clients, third_at) as third:
                    message = f"{id!r} is already a member and is running at {before.find(id).address!r}"
                    eventually(
                        lambda message=message, third=third: message in str(third._join_problem),
                        "the problem is reported",
                    )
            assert first.raft.get_configuration().configuration == before


@pytest.mark.parametrize("is_leader", [True, False], ids=["of the leader", "of a follower"])
def test_joining_with_a_copied_id_and_address_does_not_remove_the_member(tmp_path, is_leader):
    """A copied ``--advertise`` duplicates the address too.

    Without the check, the leader would remove itself, and a follower would rejoin endlessly.
    """
    with running(tmp_path, 2) as servers:
        leader = servers[0].raft.wait_for_leader(WAIT_TIMEOUT).id
        first = next(one for one in servers if (one.raft.status().id == leader) is is_leader)
        id, address = first.raft.status().id, first.raft.status().address
        before = first.raft.get_configuration()
        (own,) = free_ports(1)
        with Server(
            tmp_path / "copy",
            id=id,
            address=f"127.0.0.1:{own}",
            advertise=address,
            clients="127.0.0.1:0",
            join=next(one.clients for one in servers if one is not first),
            config=config(),
        ) as copy:
            eventually(
                lambda: "If its command line was copied" in str(copy._join_problem), "the problem is reported"
            )
        assert first.raft.get_configuration().index == before.index
        assert first.raft.state.name != "SHUTDOWN"


@pytest.mark.parametrize("port", ["clients", "members"])
def test_server_joins_over_tls_through_either_port(tmp_path, port):
    tls = make_tls(tmp_path, "cluster")
    (own,) = free_ports(1)
    with running(tmp_path, 1, tls=tls) as (first,):
        where = first.clients if port == "clients" else first.raft.status().address
        with Server(
            tmp_path / "n2",
            id="n2",
            address=f"127.0.0.1:{own}",
            clients="127.0.0.1:0",
            join=where,
            tls=tls,
            config=config(),
        ) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "the server is a voter")


def test_joining_through_the_client_port_leaves_no_grpc_connection_to_it(tmp_path, caplog):
    """The transport would reconnect forever and fill the other server's log with HTTP errors."""
    (own,) = free_ports(1)
    with running(tmp_path, 1) as (first,), member(tmp_path, "n2", first.clients, own) as second:
        eventually(lambda: second.raft.status().configuration.is_voter("n2"), "the server is a voter")
        assert first.clients not in second.raft._node.context.transport._peers
    assert "Invalid HTTP" not in caplog.text


def test_joining_through_an_unknown_host_name_reports_the_name(tmp_path, caplog):
    (own,) = free_ports(1)
    with running(tmp_path, 1) as (first,):
        name = first.clients.replace("127.0.0.1", "127.1")  # resolves to the loopback address
        with member(tmp_path, "n2", name, own) as second:
            eventually(lambda: "failed to join" in str(second._join_problem), "the problem is reported")
            assert f"unknown host '{name}'" in second._join_problem
    assert "Invalid HTTP" not in caplog.text


def test_joining_through_a_port_that_needs_a_token_suggests_the_member_port(tmp_path):
    (own,) = free_ports(1)
    with running(tmp_path, 1, rights=rights(("ann", "admin"))) as (first,):
        with member(tmp_path, "n2", first.clients, own) as second:
            eventually(lambda: "failed to join" in str(second._join_problem), "the problem is reported")
            assert "join through its member port" in second._join_problem
        with member(tmp_path, "n2", first.raft.status().address, own) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "the server is a voter")


@pytest.mark.parametrize("id", ["rack/../n9", "rack//n9"])
def test_a_proxy_does_not_change_the_id_of_a_joining_server(id, tmp_path):
    def joining(through):
        address = f"127.0.0.1:{port}"
        return Server(tmp_path / "new", id=id, address=address, clients="127.0.0.1:0", join=through)

    (port,) = free_ports(1)
    with running(tmp_path, 1) as (first,):
        with NormalizingProxy(first).running() as proxy, joining(proxy.address) as second:
            eventually(lambda: proxy.writes or "failed" in str(second._join_problem), "the server has tried")
            assert proxy.writes == []
            assert f"would change the id {id!r}" in second._join_problem
        with joining(first.clients) as second:
            eventually(lambda: second.raft.status().configuration.is_voter(id), "the server is a voter")


def test_joining_with_a_new_id_at_a_members_address_names_that_member(tmp_path):
    (own,) = free_ports(1)
    with running(tmp_path, 2) as (first, _):
        where = first.raft.status().address
        with member(tmp_path, "4f2a", where, own) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("4f2a"), "the server is a voter")
        with member(tmp_path / "new", "c0ffee", where, own) as renamed:
            eventually(
                lambda: "restart it with the id '4f2a'" in str(renamed._join_problem),
                "the problem is reported",
            )
            assert "call remove_server('4f2a') first" in str(renamed._join_problem)


def test_join_is_retried_after_an_unexpected_response(tmp_path):
    with running(tmp_path, 1) as (first,):
        RaftInternals(first.raft).serve_gateway(lambda question: b"5")
        (own,) = free_ports(1)
        with member(tmp_path, "n2", first.raft.status().address, own) as second:
            eventually(
                lambda: "sent an unexpected response" in str(second._join_problem), "the problem is reported"
            )
            RaftInternals(first.raft).serve_gateway(first._app.gateway._handle_rpc)
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "the server is a voter")


def test_server_cannot_join_through_its_own_address(tmp_path):
    with pytest.raises(ConfigError, match="is this server's own address"):
        member(tmp_path, "n1", "127.0.0.1:7000", 7000)


def test_invalid_address_is_quoted_as_given(tmp_path):
    with pytest.raises(ConfigError, match="^address='127.0.0.1:x' is not host:port"):
        member(tmp_path, "n1", "127.0.0.1:7000", "x")


def test_invalid_join_host_name_is_rejected_immediately(tmp_path):
    with pytest.raises(ConfigError, match="'db..example' is not a valid host name"):
        member(tmp_path, "n1", "db..example:7000", 7000)


@pytest.mark.usefixtures("specific_timeouts")
def test_server_waiting_to_join_reports_the_target_and_the_error(tmp_path):
    missing, own = free_ports(2)
    with member(tmp_path, "n2", f"127.0.0.1:{missing}", own) as server:

        def wrong():
            return " ".join(send_http(server, "GET", "/v1/status").json["wrong"])

        eventually(
            lambda: f"n2: failed to join the cluster through 127.0.0.1:{missing}: " in wrong(),
            "the problem is reported",
        )
        assert "bootstrap" not in wrong()
        for method, start in (
            ("PUT", "no leader accepted the request in time, and nothing was"),
            ("GET", "read timed out on n2"),
        ):
            answer = send_http(server, method, "/v1/keys/a?timeout=0.1")
            assert answer.status == 503
            assert answer.json["error"].startswith(start)
            assert "this server is waiting to be added to a cluster" in answer.json["error"]


def test_membership_can_be_changed_through_any_member(tmp_path):
    with running(tmp_path, 2) as (first, second):
        follower = first if first.raft.leader_id != "n1" else second
        id, address = follower.raft.status().id, follower.raft.status().address
        assert send_http(follower, "PUT", f"/v1/members/{id}?vote=false", address).status == 204
        members = {
            one["id"]: one["suffrage"] for one in send_http(first, "GET", "/v1/members").json["members"]
        }
        assert members[id] == "nonvoter"
        leader = first.raft.leader_id
        missing = follower._app.gateway.change("add", "half a character \udc80", "127.0.0.1:1")
        assert isinstance(missing.exception(WAIT_TIMEOUT), ConfigError)
        assert send_http(follower, "POST", f"/v1/members/{leader}/lead").status == 204  # already the leader
        assert send_http(follower, "PUT", f"/v1/members/{id}", b"").status == 204
        eventually(lambda: follower.raft.status().configuration.is_voter(id), "the server is a voter again")


def test_non_loopback_client_port_requires_authentication(tmp_path):
    for clients in ("0.0.0.0:0", "10.0.0.1:7100", ":7100"):
        with pytest.raises(ConfigError, match="anyone on the network"):
            Server(tmp_path, id="n1", clients=clients)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"insecure": "false"}, "must be True or False"),
        ({"rights": "tokens"}, r"use AccessList\.load"),
        ({"tls": "cert.pem"}, r"use Tls\.from_secret"),
        ({"hosts": 7100}, "list of host names"),
        ({"hosts": [None]}, "list of host names"),
    ],
)
def test_invalid_authentication_options_are_rejected(tmp_path, options, text):
    with pytest.raises(ConfigError, match=text):
        Server(tmp_path, id="n1", clients="0.0.0.0:0", **options)


@pytest.mark.parametrize("hosts", ["db2.example", ["DB2.example:7100", "db3.example"]])
def test_hosts_may_be_a_single_string_and_include_ports(hosts):
    guard = Authorizer(hosts)
    for host in ("db2.example", "db2.example.:80", "[::1]:7100", "::1", "127.0.0.1:7100"):
        request = Request({"method": "GET", "path": "/", "headers": [(b"host", host.encode())]}, None, None)
        guard.check(request, None)


def test_advertised_host_name_is_an_allowed_host(tmp_path):
    (port,) = free_ports(1)
    places = {
        "address": f"127.0.0.1:{port}",
        "advertise": f"db1.example:{port}",
        "clients": "http://0.0.0.0:0",
    }
    with Server(tmp_path, id="n1", rights=rights(("ann", "read")), tls=False, **places) as server:
        me = send_http(server, "GET", "/v1/status?alone", Authorization="Bearer ann").json["clients"]
        assert me.startswith("db1.example:")
        assert send_http(server, "GET", "/", Host=me).status == 200
        assert send_http(server, "GET", "/", Host="db2.example").status == 421


def rights(*tokens):
    return AccessList([(name, right, hashlib.sha256(name.encode()).hexdigest()) for name, right in tokens])


def test_tokens_grant_their_listed_rights(tmp_path):
    allowed = rights(("ann", "read"), ("bob", "write"), ("größe", "write"), ("à", "write"), ("cyd", "admin"))
    with running(tmp_path, 1, rights=allowed) as (server,):
        requests = [("GET", "/v1/keys"), ("PUT", "/v1/keys/a"), ("DELETE", "/v1/members/n9")]

        def statuses(**headers):
            return [send_http(server, method, path, b"", **headers).status for method, path in requests]

        assert statuses() == statuses(Authorization="Bearer eve") == [401] * 3
        assert (
            "does not recognize the token"
            in send_http(server, "GET", "/v1/keys", Authorization="Bearer eve").json["error"]
        )
        assert statuses(Authorization="Bearer ann") == [200, 403, 403]
        assert statuses(Authorization="bearer bob") == [200, 204, 403]
        assert statuses(Authorization="Bearer größe".encode()) == [200, 204, 403]
        assert statuses(Authorization="Bearer à".encode()) == [
            200,
            204,
            403,
        ]  # the token's last byte is a non-breaking space in Latin-1
        assert statuses(Authorization="Bearer cyd") == [200, 204, 404]
        assert send_http(server, "GET", "/v1/health").status == 200  # load balancers need no token


@pytest.mark.parametrize("typed", [b"", b"\n"], ids=["printf", "echo"])
def test_empty_token_is_rejected_even_if_its_hash_is_listed(tmp_path, typed):
    """An unset ``$TOKEN`` yields an empty token both in the token file and in the client's request."""
    nothing = AccessList([("ann", "admin", hashlib.sha256(typed).hexdigest())])
    with running(tmp_path, 1, rights=nothing) as (server,):
        for header in ("Bearer", "Bearer ", "bearer  "):
            answer = send_http(server, "GET", "/v1/keys", Authorization=header)
            assert answer.status == 401
            assert "the token is empty; check that the variable" in answer.json["error"]


@pytest.mark.parametrize("tokens", ["ann", [("ann", "read")], [("ann", "read", b"secret")]])
def test_malformed_access_list_is_rejected_without_revealing_tokens(tokens):
    with pytest.raises(ConfigError, match=r"\(name, rights, sha256 of the token\)") as raised:
        AccessList(tokens)
    assert "secret" not in str(raised.value)


def test_token_file_is_parsed_or_rejected_with_a_reason(tmp_path):
    file = tmp_path / "tokens"
    digest = hashlib.sha256(b"secret").hexdigest()
    file.write_text(f"# who may what\nann read,write {digest.upper()}  # the job\n\n")
    assert AccessList.load(file).level_of("secret") == 1
    assert AccessList.load(file).level_of("Secret") is None
    file.write_text(f"ann write {digest}\r\n", encoding="utf-8-sig")
    assert AccessList.load(file).mark == AccessList([("ann", "write", digest)]).mark
    for text, why in {
        "": "no client could authenticate",
        "ann read": "line 1",
        f"ann all {digest}": "read, write or admin",
        "ann read secret": "64 hex digits",
    }.items():
        file.write_text(text)
        with pytest.raises(ConfigError, match=why):
            AccessList.load(file)
    with pytest.raises(ConfigError, match="failed to read the token file"):
        AccessList.load(tmp_path / "nothing")


@pytest.mark.parametrize(
    "line", ["ann secret read", "secret admin ann", "read ann secret", "admin secret ann"]
)
def test_token_in_the_wrong_field_is_not_revealed(tmp_path, line):
    """Any client with read access sees the error, and the token becomes valid once the file is fixed."""
    file = tmp_path / "tokens"
    file.write_text(f"# who may what\n{line}\n")
    for load in (lambda: AccessList.load(file), lambda: AccessList([line.split()])):
        with pytest.raises(ConfigError) as raised:
            load()
        assert "secret" not in str(raised.value)
    with pytest.raises(ConfigError, match="line 2"):
        AccessList.load(file)


def test_mutual_tls_rejects_clients_without_a_certificate(tmp_path):
    tls = make_tls(tmp_path, "cluster")
    ca = tmp_path / "trusted.pem"
    ca.write_bytes(tls.ca)
    own = tmp_path / "own.pem"
    own.write_bytes(tls.private_key + b"\n" + tls.certificate)
    with running(tmp_path, 1, tls=tls) as (server,):
        port = int(server.clients.rsplit(":", 1)[1])
        context = ssl.create_default_context(cafile=str(ca))
        context.check_hostname = False
        anonymous = HTTPSConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT, context=context)
        with pytest.raises((ssl.SSLError, OSError)):
            anonymous.request("GET", "/v1/health")
            anonymous.getresponse()
        context.load_cert_chain(str(own))
        authenticated = HTTPSConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT, context=context)
        authenticated.request("GET", "/v1/ready")
        assert authenticated.getresponse().status == 200
        authenticated.close()


def test_unsent_probe_does_not_count_as_proof_that_a_member_is_down(tmp_path, monkeypatch):
    """A server limits its concurrent RPCs. At that limit, a duplicate id must not replace the running member."""
    with running(tmp_path, size=3) as servers:
        leads = servers[0].raft.wait_for_leader(WAIT_TIMEOUT).id
        leader, other, _ = sorted(
            (server.raft for server in servers), key=lambda raft: raft.status().id != leads
        )
        eventually(
            lambda: getattr(leader.status().peers.get(other.status().id), "match", 0),
            "the follower is replicating",
        )
        before = leader.get_configuration().index

        def reject(*args, **options):
            future = RaftFuture(ThreadRuntime())
            future.set_exception(NotDeliveredError("32 requests are in flight"))
            return future

        monkeypatch.setattr(leader, "ask", reject)
        future = JoinHandler(leader, ThreadRuntime()).join(other.status().id, "127.0.0.1:1")

        assert isinstance(future.exception(WAIT_TIMEOUT), NotAppliedError)
        assert leader.get_configuration().index == before


def test_rejoin_reports_shutdown_while_the_member_is_being_re_added(tmp_path, monkeypatch):
    with running(tmp_path, size=2) as servers:
        leads = servers[0].raft.wait_for_leader(WAIT_TIMEOUT).id
        leader, other = sorted(
            (server.raft for server in servers), key=lambda raft: raft.status().id != leads
        )

        def end(*args):
            raise RaftShutdownError

        monkeypatch.setattr(leader, "add_voter", end)
        for server in servers:
            server._join_problem = "it asks"
        future = JoinHandler(leader, ThreadRuntime()).join(other.status().id, other.status().address)

        assert isinstance(future.exception(WAIT_TIMEOUT), RaftShutdownError)


def test_an_interrupted_join_resumes_but_a_removed_server_stays_out(tmp_path, caplog):
    own, unused = free_ports(2)
    with running(tmp_path, 1) as (first,):
        first.raft.wait_for_leader(WAIT_TIMEOUT)

        def has_joined(second):
            assert second._joining.join(WAIT_TIMEOUT)
            return first.raft.status().configuration.is_voter("n2")

        def remove(second):
            first.raft.remove_server("n2").result(WAIT_TIMEOUT)
            eventually(lambda: second.raft.status().configuration.find("n2") is None, "n2 has its removal")

        with member(tmp_path, "n2", f"127.0.0.1:{unused}", own):
            assert (tmp_path / "n2" / "joining").exists()
        with member(tmp_path, "n2", first.clients, own) as second:
            assert has_joined(second)
            remove(second)
        with member(tmp_path, "n2", first.clients, own) as second:
            assert not has_joined(second)
            assert "n2 is not joining" in caplog.text

        # A replacement for n2 that is stopped while it catches up has the same log.
        (tmp_path / "n2" / "joining").touch()
        with member(tmp_path, "n2", first.clients, own) as second:
            assert has_joined(second)
