"""State verification through HTTP, the CLI and the periodic run."""

import json
import logging
from contextlib import ExitStack
from hashlib import sha256

import pytest

from pyraft import ConfigError, Divergence, Replicated, WrongStateError, command
from pyraft.cli.main import main
from pyraft.server import AccessList, Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.edits import with_same_effect
from tests.support.http_clusters import agreed_leader, running, send_http
from tests.support.ports import free_ports


class Notes(Replicated):
    def __init__(self):
        self.notes = []

    @command
    def add(self, note: str):
        self.notes.append(note)


def test_the_leader_verifies_periodically_and_reports_a_state_that_differs(tmp_path, capsys, caplog):
    caplog.set_level(logging.INFO, "pyraft.server.verification")
    states = {id: Notes() for id in ("n1", "n2", "n3")}
    with running(tmp_path, each=lambda id: {"fsm": states[id]}, verify_interval=0.05) as servers:
        arguments = ["verify", "--servers", servers[2].clients]

        def reported():
            return {tuple(d.members for d in server.raft.status().divergences) for server in servers}

        def readiness():
            return [send_http(server, "GET", "/ready").status for server in servers]

        with servers[0].client(timeout=WAIT_TIMEOUT) as client:
            client.call(Notes.add, "tea").result()
        caplog.clear()
        eventually(lambda: "outcome=equal" in caplog.text, "the run is logged")
        assert main(arguments) == 0
        assert "3 of 3 members have equal states at log index" in capsys.readouterr().out

        states["n2"].notes.append("stray")  # As a query could, without any entry in the log.
        eventually(lambda: reported() == {(("n2",),)}, "every member reports n2")
        assert main([*arguments, "--json"]) == 5
        output = capsys.readouterr()
        result = json.loads(output.out)
        assert (result["outcome"], result["divergence"]["members"]) == ("diverged", ["n2"])
        assert result["digests"]["n1"] == result["digests"]["n3"] != result["digests"]["n2"]
        assert "n2 diverged from the majority" in output.err
        eventually(lambda: readiness() == [200, 503, 200], "only n2 is not ready")
        assert send_http(servers[1], "GET", "/health").status == 200

        states["n2"].notes.remove("stray")
        eventually(lambda: reported() == {()}, "the report is cleared without another write")
        eventually(lambda: readiness() == [200, 200, 200], "n2 is ready again")

        for id, state in states.items():
            state.notes.append(id)
        eventually(lambda: reported() == {(("n1", "n2", "n3"),)}, "no majority agrees")
        eventually(lambda: sorted(readiness()) == [200, 503, 503], "only the chosen member is ready")

        chosen = servers[readiness().index(200)]
        assert main(["status", "--servers", chosen.clients]) == 5
        output = " ".join(capsys.readouterr().out.split())
        assert f"only {chosen.raft.status().id} serves" in output and "no more voters may fail" in output
        assert f"pyraft backup FILE --servers {chosen.clients}" in output
        # The members that refuse calls may come to outvote the results of the chosen one.
        chosen.raft._node.context.divergences.report(
            Divergence("results", (chosen.raft.status().id,), True, 1, 1)
        )
        assert send_http(chosen, "GET", "/ready").status == 200

    loser = next(server for server in servers if server is not chosen)
    assert main(["accept", str(tmp_path / loser.raft.status().id)]) == 0
    assert "accept no other member" in capsys.readouterr().out


def test_a_single_server_has_nothing_to_compare(tmp_path, capsys, monkeypatch):
    # A timeout of 0 is raised to this minimum, which must outlast a stall.
    monkeypatch.setattr("pyraft.server.http.routes._MIN_VERIFY_SECONDS", WAIT_TIMEOUT)
    with running(tmp_path, 1) as (server,):
        assert main(["verify", "--servers", server.clients]) == 1
        assert "unchecked: there is no other member to compare it with" in capsys.readouterr().out
        assert send_http(server, "POST", "/v1/verify?timeout=0").json["outcome"] == "inconclusive"
        assert send_http(server, "GET", "/v1/verify").status == 405


@with_same_effect
class Shouted(Notes):
    @command
    def add(self, note: str):
        self.notes.append(note.upper())
        return note.upper()


def test_a_changed_replay_is_reported_until_it_is_accepted(tmp_path, capsys):
    members = {f"n{number}": f"127.0.0.1:{port}" for number, port in enumerate(free_ports(3), 1)}

    def start(stack, root, code, ids):
        options = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config()}
        return [
            stack.enter_context(Server(root / id, id=id, address=members[id], fsm=code(), **options))
            for id in ids
        ]

    def run(*arguments):
        return main([*arguments, "--servers", servers[0].clients]), "".join(capsys.readouterr())

    with ExitStack() as stack:
        servers = start(stack, tmp_path, Notes, members)
        agreed_leader(servers)
        with servers[0].client(timeout=WAIT_TIMEOUT) as client:
            for _ in range(5):
                client.call(Notes.add, "tea").result()
        for server in servers:
            server.raft.read_index(WAIT_TIMEOUT).result()
        for server in servers:
            server.raft.shutdown().result()  # Without a snapshot, so that the log is replayed.

    with ExitStack() as stack:
        servers = start(stack, tmp_path, Shouted, ["n1", "n2"])
        agreed_leader(servers)
        code, text = run("status")
        assert code == 5 and "n1 and n2 replayed the log with different results" in text
        status = send_http(servers[1], "GET", "/v1/status").json
        assert (status["healthy"], list(status["changed_replay"])) == (False, ["n1", "n2"])
        code, text = run("verify")
        assert code == 5 and text.count("replayed differently") == 2 and "have equal states" not in text

        code, text = run("verify", "--accept-replay")
        assert code == 1 and "accepted on n1, n2\n" in text and "no confirmation from n3" in text
        code, text = run("verify")
        assert (code, run("status")[0]) == (1, 0) and "the state of n3 was not compared" in text

        late = start(stack, tmp_path, Shouted, ["n3"])[0].raft
        assert isinstance(late.read_index(WAIT_TIMEOUT).exception(), WrongStateError | None)
        eventually(lambda: late.read_index(WAIT_TIMEOUT).exception() is None, "n3 has agreed with the others")
        code, text = run("verify", "--accept-replay")
        assert code == 0 and text.startswith("accepted on n1, n2, n3\n") and "compared nothing" in text
        eventually(lambda: run("status")[0] == 0, "nothing is reported")


@pytest.mark.parametrize("route", ["/v1/verify", "/v1/accept-replay"])
def test_the_route_needs_the_admin_right(tmp_path, route):
    tokens = tmp_path / "tokens"
    tokens.write_text("".join(f"{r} {r} {sha256(r.encode()).hexdigest()}\n" for r in ("write", "admin")))
    with running(tmp_path, 1, rights=AccessList.load(tokens)) as (server,):
        for token, status in {"unknown": 401, "write": 403, "admin": 200}.items():
            assert send_http(server, "POST", route, authorization=f"Bearer {token}").status == status


@pytest.mark.parametrize("interval", [-1, "60", True, float("nan"), float("inf")])
def test_the_interval_must_be_a_number_of_seconds(tmp_path, interval):
    with pytest.raises(ConfigError, match="verify_interval must be"):
        Server(tmp_path, id="n1", address="127.0.0.1:0", clients="127.0.0.1:0", verify_interval=interval)
