"""Servers that join, lose their disk, and who may come in."""

from __future__ import annotations

import hashlib
import ssl
from http.client import HTTPSConnection

import pytest

from pyraft import ConfigError, NotAppliedError, RaftShutdownError
from pyraft.errors import NotDeliveredError
from pyraft.futures import RaftFuture
from pyraft.runtime.threads import ThreadRuntime
from pyraft.server import AccessList, Authorizer, Guard, Rights, Server
from pyraft.server.gateway.membership import TakingIn
from pyraft.server.http.messages import Request
from tests.support.certificates import make_tls
from tests.support.clusters import PATIENCE, config, eventually
from tests.support.http_clusters import ask, running
from tests.support.ports import free_ports


def member(root, id, join, port):
    return Server(
        root / id, id=id, address=f"127.0.0.1:{port}", clients="127.0.0.1:0", join=join, config=config(1.0)
    )


@pytest.mark.parametrize("port", ["clients", "members"])
def test_a_server_joins_and_comes_back_with_and_without_its_disk(tmp_path, port):
    with running(tmp_path, 1) as (first,):
        assert ask(first, "PUT", "/v1/keys/a", b"1").status == 204
        where = first.clients if port == "clients" else first.raft.status().address
        (own,) = free_ports(1)
        for home in (tmp_path, tmp_path, tmp_path / "new disk"):
            with member(home, "n2", where, own) as second:
                eventually(
                    lambda second=second: second.raft.status().configuration.is_voter("n2"), "it votes"
                )
                assert ask(second, "GET", "/v1/keys/a").body == b"1"
                assert ask(second, "PUT", "/v1/keys/b", b"2").status == 204
                if home != tmp_path:
                    assert ask(first, "DELETE", "/v1/members/n2").status == 204


@pytest.mark.parametrize("port", ["clients", "members"])
def test_a_directory_of_another_cluster_is_named_to_who_wants_to_join(tmp_path, caplog, port):
    (own,) = free_ports(1)
    with running(tmp_path / "old", 1) as (old,):
        assert ask(old, "PUT", "/v1/keys/a", b"old").status == 204
        address = old.raft.status().address
    with Server(
        tmp_path / "n2",
        id="n2",
        address=f"127.0.0.1:{own}",
        clients="127.0.0.1:0",
        bootstrap={"n2": f"127.0.0.1:{own}"},
        config=config(1.0),
    ) as other:
        again = Server(
            tmp_path / "old" / "n1",
            id="n1",
            address=address,
            clients="127.0.0.1:0",
            join=other.clients if port == "clients" else f"127.0.0.1:{own}",
            config=config(1.0),
        )
        with again:
            eventually(lambda: "of a cluster that does not include 'n2'" in caplog.text, "it says so")


def test_an_id_that_was_typed_twice_takes_nobodys_place(tmp_path):
    """The line of the second server was copied for the third."""
    with running(tmp_path, 1) as (first,):
        second_at, third_at = free_ports(2)
        with member(tmp_path, "n2", first.clients, second_at) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "it votes")
            before = second.raft.get_configuration().configuration
            for id in ("n2", "n1"):
                with member(tmp_path / "third", id, first.clients, third_at) as third:
                    said = f"{id!r} is already a member and is running at {before.find(id).address!r}"
                    eventually(lambda said=said, third=third: said in str(third._not_joined), "it says so")
            assert first.raft.get_configuration().configuration == before


@pytest.mark.parametrize("is_leader", [True, False], ids=["of the leader", "of a follower"])
def test_a_line_that_was_copied_takes_nobody_out(tmp_path, is_leader):
    """With --advertise it has the address, too: the leader would remove itself, and a follower come back for ever."""
    with running(tmp_path, 2) as servers:
        leader = servers[0].raft.wait_for_leader(PATIENCE).id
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
            config=config(1.0),
        ) as copy:
            eventually(lambda: "If its command line was copied" in str(copy._not_joined), "it says so")
        assert first.raft.get_configuration().index == before.index
        assert first.raft.state.name != "SHUTDOWN"


@pytest.mark.parametrize("port", ["clients", "members"])
def test_a_server_joins_with_its_certificate_at_either_port(tmp_path, port):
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
            config=config(1.0),
        ) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "it votes")


def test_who_joined_at_the_port_for_clients_does_not_fill_the_log_there(tmp_path, caplog):
    """A connection between members is made anew for ever."""
    (own,) = free_ports(1)
    with running(tmp_path, 1) as (first,), member(tmp_path, "n2", first.clients, own) as second:
        eventually(lambda: second.raft.status().configuration.is_voter("n2"), "it votes")
        assert first.clients not in second.raft._node.context.transport._peers
    assert "Invalid HTTP" not in caplog.text


def test_who_joins_under_a_name_that_the_server_does_not_know_hears_so(tmp_path, caplog):
    (own,) = free_ports(1)
    with running(tmp_path, 1) as (first,):
        name = first.clients.replace("127.0.0.1", "127.1")  # the system knows it
        with member(tmp_path, "n2", name, own) as second:
            eventually(lambda: "failed to join" in str(second._not_joined), "it says so")
            assert f"unknown host '{name}'" in second._not_joined
    assert "Invalid HTTP" not in caplog.text


def test_who_joins_at_a_port_that_wants_a_token_hears_of_the_one_that_does_not(tmp_path):
    (own,) = free_ports(1)
    with running(tmp_path, 1, rights=rights(("ann", "admin"))) as (first,):
        with member(tmp_path, "n2", first.clients, own) as second:
            eventually(lambda: "failed to join" in str(second._not_joined), "it says so")
            assert "join through its member port" in second._not_joined
        with member(tmp_path, "n2", first.raft.status().address, own) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "it votes")


def test_a_container_that_comes_back_under_another_name_hears_whose_place_it_has(tmp_path):
    (own,) = free_ports(1)
    with running(tmp_path, 2) as (first, _):
        where = first.raft.status().address
        with member(tmp_path, "4f2a", where, own) as second:
            eventually(lambda: second.raft.status().configuration.is_voter("4f2a"), "it votes")
        with member(tmp_path / "new", "c0ffee", where, own) as renamed:
            eventually(lambda: "restart it with the id '4f2a'" in str(renamed._not_joined), "it says so")
            assert "call remove_server('4f2a') first" in str(renamed._not_joined)


def test_who_asks_a_program_that_is_no_server_for_clients_goes_on_asking(tmp_path):
    with running(tmp_path, 1) as (first,):
        first.raft.answer_with(lambda question: b"5")
        (own,) = free_ports(1)
        with member(tmp_path, "n2", first.raft.status().address, own) as second:
            eventually(lambda: "sent an unexpected response" in str(second._not_joined), "it says so")
            first.raft.answer_with(first._app.gateway._answer)
            eventually(lambda: second.raft.status().configuration.is_voter("n2"), "it votes")


def test_nobody_joins_itself(tmp_path):
    with pytest.raises(ConfigError, match="is this server's own address"):
        member(tmp_path, "n1", "127.0.0.1:7000", 7000)


def test_an_address_with_a_slip_in_it_is_called_as_it_was_given(tmp_path):
    with pytest.raises(ConfigError, match="^address='127.0.0.1:x' is not host:port"):
        member(tmp_path, "n1", "127.0.0.1:7000", "x")


def test_nobody_asks_for_long_at_a_host_that_cannot_be(tmp_path):
    with pytest.raises(ConfigError, match="'db..example' is not a valid host name"):
        member(tmp_path, "n1", "db..example:7000", 7000)


def test_who_waits_to_be_taken_in_says_for_whom_and_why(tmp_path):
    nobody, own = free_ports(2)
    with member(tmp_path, "n2", f"127.0.0.1:{nobody}", own) as server:

        def wrong():
            return " ".join(ask(server, "GET", "/v1/status").json["wrong"])

        eventually(
            lambda: f"n2: failed to join the cluster through 127.0.0.1:{nobody}: " in wrong(), "it says so"
        )
        assert "bootstrap" not in wrong()
        for method, start in (
            ("PUT", "no leader accepted the request in time, and nothing was"),
            ("GET", "read timed out on n2"),
        ):
            answer = ask(server, method, "/v1/keys/a?timeout=0.1", b"1")
            assert answer.status == 503
            assert answer.json["error"].startswith(start)
            assert "this server has no cluster configuration: use --members to create" in answer.json["error"]


def test_members_are_changed_from_any_member(tmp_path):
    with running(tmp_path, 2) as (first, second):
        eventually(lambda: first.raft.leader_id and second.raft.leader_id, "both know their leader")
        follower = first if first.raft.leader_id != "n1" else second
        id, address = follower.raft.status().id, follower.raft.status().address
        assert ask(follower, "PUT", f"/v1/members/{id}?vote=false", address).status == 204
        members = {one["id"]: one["suffrage"] for one in ask(first, "GET", "/v1/members").json["members"]}
        assert members[id] == "nonvoter"
        leader = first.raft.leader_id
        nobody = follower._app.gateway.change("add", "half a character \udc80", "127.0.0.1:1")
        assert isinstance(nobody.exception(PATIENCE), ConfigError)
        assert ask(follower, "POST", f"/v1/members/{leader}/lead").status == 204  # it does already
        assert ask(follower, "PUT", f"/v1/members/{id}", b"").status == 204
        eventually(lambda: follower.raft.status().configuration.is_voter(id), "it votes again")


def test_the_released_names_are_aliases():
    assert (Guard, Rights) == (Authorizer, AccessList)


def test_a_port_for_the_network_needs_a_guard(tmp_path):
    for clients in ("0.0.0.0:0", "10.0.0.1:7100", ":7100"):
        with pytest.raises(ConfigError, match="anyone on the network"):
            Server(tmp_path, id="n1", clients=clients)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"insecure": "false"}, "must be True or False"),
        ({"rights": "tokens"}, r"use AccessList\.load"),
        ({"tls": "cert.pem"}, r"use Tls\.from_files"),
        ({"hosts": 7100}, "list of host names"),
        ({"hosts": [None]}, "list of host names"),
    ],
)
def test_what_is_no_answer_to_who_may_come_in_is_refused(tmp_path, options, text):
    with pytest.raises(ConfigError, match=text):
        Server(tmp_path, id="n1", clients="0.0.0.0:0", **options)


@pytest.mark.parametrize("hosts", ["db2.example", ["DB2.example:7100", "db3.example"]])
def test_names_of_a_server_may_be_one_text_and_have_a_port(hosts):
    guard = Guard(hosts)
    for host in ("db2.example", "db2.example.:80", "[::1]:7100", "::1", "127.0.0.1:7100"):
        request = Request({"method": "GET", "path": "/", "headers": [(b"host", host.encode())]}, None, None)
        guard.check(request, None)


def test_clients_may_use_the_name_that_they_are_told(tmp_path):
    (port,) = free_ports(1)
    places = {"address": f"127.0.0.1:{port}", "advertise": f"db1.example:{port}", "clients": "0.0.0.0:0"}
    with Server(tmp_path, id="n1", rights=rights(("ann", "read")), **places) as server:
        me = ask(server, "GET", "/v1/status?alone", Authorization="Bearer ann").json["clients"]
        assert me.startswith("db1.example:")
        assert ask(server, "GET", "/v1/health", Host=me).status == 200
        assert ask(server, "GET", "/v1/health", Host="db2.example").status == 421


def rights(*tokens):
    return Rights([(name, right, hashlib.sha256(name.encode()).hexdigest()) for name, right in tokens])


def test_tokens_give_rights(tmp_path):
    allowed = rights(("ann", "read"), ("bob", "write"), ("größe", "write"), ("à", "write"), ("cyd", "admin"))
    with running(tmp_path, 1, rights=allowed) as (server,):
        requests = [("GET", "/v1/keys"), ("PUT", "/v1/keys/a"), ("DELETE", "/v1/members/n9")]

        def statuses(**headers):
            return [ask(server, method, path, b"", **headers).status for method, path in requests]

        assert statuses() == statuses(Authorization="Bearer eve") == [401] * 3
        assert (
            "does not recognize the token"
            in ask(server, "GET", "/v1/keys", Authorization="Bearer eve").json["error"]
        )
        assert statuses(Authorization="Bearer ann") == [200, 403, 403]
        assert statuses(Authorization="bearer bob") == [200, 204, 403]
        assert statuses(Authorization="Bearer größe".encode()) == [200, 204, 403]
        assert statuses(Authorization="Bearer à".encode()) == [
            200,
            204,
            403,
        ]  # its last byte is a blank in Latin-1
        assert statuses(Authorization="Bearer cyd") == [200, 204, 404]
        assert ask(server, "GET", "/v1/health").status == 200  # for whoever balances the load


@pytest.mark.parametrize("typed", [b"", b"\n"], ids=["printf", "echo"])
def test_nobody_comes_in_without_a_token_though_its_variable_was_not_set(tmp_path, typed):
    """Neither where `printf %s "$TOKEN" | sha256sum` made the token file, nor where a client sends it."""
    nothing = Rights([("ann", "admin", hashlib.sha256(typed).hexdigest())])
    with running(tmp_path, 1, rights=nothing) as (server,):
        for header in ("Bearer", "Bearer ", "bearer  "):
            answer = ask(server, "GET", "/v1/keys", Authorization=header)
            assert answer.status == 401
            assert "the token is empty; check that the variable" in answer.json["error"]


@pytest.mark.parametrize("tokens", ["ann", [("ann", "read")], [("ann", "read", b"secret")]])
def test_rights_of_another_form_are_refused_and_not_shown(tokens):
    with pytest.raises(ConfigError, match=r"\(name, rights, sha256 of the token\)") as refused:
        Rights(tokens)
    assert "secret" not in str(refused.value)


def test_a_token_file_is_read_or_says_what_is_wrong(tmp_path):
    file = tmp_path / "tokens"
    digest = hashlib.sha256(b"secret").hexdigest()
    file.write_text(f"# who may what\nann read,write {digest.upper()}  # the job\n\n")
    assert Rights.load(file).level_of("secret") == 1
    assert Rights.load(file).level_of("Secret") is None
    for encoding in ("utf-8-sig", "utf-16"):  # as Windows saves it
        file.write_text(f"ann write {digest}\r\n", encoding=encoding)
        assert Rights.load(file).mark == Rights([("ann", "write", digest)]).mark
    for text, why in {
        "": "no client could authenticate",
        "ann read": "line 1",
        f"ann all {digest}": "read, write or admin",
        "ann read secret": "64 hex digits",
    }.items():
        file.write_text(text)
        with pytest.raises(ConfigError, match=why):
            Rights.load(file)
    with pytest.raises(ConfigError, match="failed to read the token file"):
        Rights.load(tmp_path / "nothing")


@pytest.mark.parametrize(
    "line", ["ann secret read", "secret admin ann", "read ann secret", "admin secret ann"]
)
def test_a_token_that_stands_in_the_wrong_place_is_not_shown(tmp_path, line):
    """Whoever may read sees what is wrong with the file; and once it is right, the token counts."""
    file = tmp_path / "tokens"
    file.write_text(f"# who may what\n{line}\n")
    for load in (lambda: Rights.load(file), lambda: Rights([line.split()])):
        with pytest.raises(ConfigError) as refused:
            load()
        assert "secret" not in str(refused.value)
    with pytest.raises(ConfigError, match="line 2"):
        Rights.load(file)


def test_with_certificates_only_those_come_in_who_have_one(tmp_path):
    tls = make_tls(tmp_path, "cluster")
    ca = tmp_path / "trusted.pem"
    ca.write_bytes(tls.ca)
    own = tmp_path / "own.pem"
    own.write_bytes(tls.private_key + b"\n" + tls.certificate)
    with running(tmp_path, 1, tls=tls) as (server,):
        port = int(server.clients.rsplit(":", 1)[1])
        context = ssl.create_default_context(cafile=str(ca))
        context.check_hostname = False
        stranger = HTTPSConnection("127.0.0.1", port, timeout=PATIENCE, context=context)
        with pytest.raises((ssl.SSLError, OSError)):
            stranger.request("GET", "/v1/health")
            stranger.getresponse()
        context.load_cert_chain(str(own))
        friend = HTTPSConnection("127.0.0.1", port, timeout=PATIENCE, context=context)
        friend.request("GET", "/v1/ready")
        assert friend.getresponse().status == 200
        friend.close()


def test_a_question_that_was_not_even_sent_makes_nobody_dead(tmp_path, monkeypatch):
    """A server asks only so many at a time, and an id that was typed twice would take the place of its owner."""
    with running(tmp_path, size=3) as servers:
        leads = servers[0].raft.wait_for_leader(PATIENCE).id
        leader, other, _ = sorted(
            (server.raft for server in servers), key=lambda raft: raft.status().id != leads
        )
        eventually(lambda: getattr(leader.status().peers.get(other.status().id), "match", 0), "it follows")
        before = leader.get_configuration().index

        def refuse(*args, **options):
            future = RaftFuture(ThreadRuntime())
            future.set_exception(NotDeliveredError("32 questions are under way"))
            return future

        monkeypatch.setattr(leader, "ask", refuse)
        future = TakingIn(leader, ThreadRuntime()).begin(other.status().id, "127.0.0.1:1")

        assert isinstance(future.exception(PATIENCE), NotAppliedError)
        assert leader.get_configuration().index == before


def test_who_is_put_in_its_own_place_hears_that_the_server_ends_meanwhile(tmp_path, monkeypatch):
    with running(tmp_path, size=2) as servers:
        leads = servers[0].raft.wait_for_leader(PATIENCE).id
        leader, other = sorted(
            (server.raft for server in servers), key=lambda raft: raft.status().id != leads
        )

        def end(*args):
            raise RaftShutdownError

        monkeypatch.setattr(leader, "add_voter", end)
        for server in servers:
            server._not_joined = "it asks"
        future = TakingIn(leader, ThreadRuntime()).begin(other.status().id, other.status().address)

        assert isinstance(future.exception(PATIENCE), RaftShutdownError)
