"""Tests for ``pyraft backup``, ``pyraft restore`` and their HTTP routes on a running cluster."""

import io
import json
import socket

import pytest

from pyraft.cli import main
from pyraft.cli.output import ProgressLine
from pyraft.server import AccessList
from pyraft.server.http import backup
from pyraft.snapshots.backup_file import check_backup
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.gateways import report_old_version
from tests.support.http_clusters import agreed_leader, any_follower, running, send_http

MEGABYTE = bytes(1 << 20)


@pytest.fixture
def servers(servers):
    """The shared cluster. A download frees its slot only after the client has received the last byte."""
    eventually(
        lambda: not any(server._app.gateway.transfers._count for server in servers),
        "the transfers of earlier tests have ended",
    )
    return servers


@pytest.fixture
def leader(servers):
    return agreed_leader(servers)


@pytest.fixture
def follower(servers):
    return any_follower(servers)


def pyraft(*arguments, server, capsys, code=0):
    """Run a CLI command, check its exit code, and return the captured output."""
    assert main([*map(str, arguments), "--servers", server.clients]) == code, capsys.readouterr().err
    return capsys.readouterr()


def value_of(server, key):
    answer = send_http(server, "GET", f"/v1/keys/{key}")
    return answer.body if answer.status == 200 else None


def test_restore_returns_the_store_to_the_backed_up_state(follower, tmp_path, capsys):
    file = tmp_path / "now.backup"
    for number in range(6):  # exceeds the body size limit of other routes
        assert send_http(follower, "PUT", f"/v1/keys/large/{number}", MEGABYTE).status == 204
    send_http(follower, "PUT", "/v1/keys/colour", b"red")
    message = pyraft("backup", file, server=follower, capsys=capsys)
    assert "verified" in message.out
    assert check_backup(file).size > 6 * len(MEGABYTE)

    send_http(follower, "PUT", "/v1/keys/colour", b"blue")
    send_http(follower, "PUT", "/v1/keys/later", b"1")
    found = pyraft("restore", file, "--yes", "--json", server=follower, capsys=capsys)
    assert json.loads(found.out)["leader"] == follower.raft.leader_id
    assert [value_of(follower, key) for key in ("colour", "later")] == [b"red", None]
    assert value_of(follower, "large/5") == MEGABYTE


def test_restore_requires_confirmation(follower, tmp_path, capsys, monkeypatch):
    file = tmp_path / "now.backup"
    send_http(follower, "PUT", "/v1/keys/colour", b"red")
    pyraft("backup", file, server=follower, capsys=capsys)
    send_http(follower, "PUT", "/v1/keys/colour", b"blue")
    for typed, code in (("no\n", 1), ("", 2)):
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        assert "nothing was changed" in pyraft("restore", file, server=follower, capsys=capsys, code=code).err
    assert value_of(follower, "colour") == b"blue"
    monkeypatch.setattr("sys.stdin", io.StringIO("yes\n"))
    pyraft("restore", file, server=follower, capsys=capsys)
    assert value_of(follower, "colour") == b"red"


def test_restore_warns_during_a_rolling_upgrade(leader, follower, tmp_path, capsys, monkeypatch):
    file = tmp_path / "now.backup"
    send_http(leader, "PUT", "/v1/keys/colour", b"red")
    pyraft("backup", file, server=leader, capsys=capsys)
    assert "different versions" not in pyraft("restore", file, "--yes", server=leader, capsys=capsys).err
    gateway = follower._app.gateway
    about = gateway._about
    monkeypatch.setattr(gateway, "_about", lambda: {**about(), "version": "0.0.9"})
    monkeypatch.setattr("sys.stdin", io.StringIO("no\n"))
    message = pyraft("restore", file, server=leader, capsys=capsys, code=1).err
    assert "different versions (0.0.9, " in message


def test_corrupt_backup_is_rejected_by_both_cli_and_server(leader, tmp_path, capsys):
    file = tmp_path / "now.backup"
    send_http(leader, "PUT", "/v1/keys/colour", b"red")
    pyraft("backup", file, server=leader, capsys=capsys)
    intact = file.read_bytes()
    send_http(leader, "PUT", "/v1/keys/colour", b"blue")
    at = len(intact) - 40
    for corrupt in (
        intact[:-1],
        intact[:at] + bytes([intact[at] ^ 1]) + intact[at + 1 :],
        b"",
        b"no backup\n",
    ):
        file.write_bytes(corrupt)
        pyraft("restore", file, "--yes", server=leader, capsys=capsys, code=5)
        assert send_http(leader, "PUT", "/v1/backup", corrupt).status == 422
    pyraft("restore", tmp_path / "none", "--yes", server=leader, capsys=capsys, code=2)
    pyraft("backup", tmp_path, server=leader, capsys=capsys, code=2)
    assert value_of(leader, "colour") == b"blue"


def test_follower_redirects_a_restore_to_the_leader(leader, follower):
    answer = send_http(follower, "PUT", "/v1/backup", MEGABYTE)
    assert answer.status == 307
    assert answer.headers["location"] == f"http://{leader.clients}/v1/backup"
    assert answer.json["leader"] == leader.raft.status().id


def test_restore_during_a_membership_change_is_retryable(tmp_path, capsys):
    with running(tmp_path) as servers:
        leader = next(one for one in servers if one.raft.status().id == one.raft.leader_id)
        first, second = (one.raft for one in servers if one is not leader)
        send_http(leader, "PUT", "/v1/keys/colour", b"red")
        file = tmp_path / "now.backup"
        pyraft("backup", file, server=leader, capsys=capsys)
        first.shutdown().result()
        second.shutdown().result()
        leader.raft.demote_voter(first.status().id, force=True)  # cannot commit without a quorum
        assert send_http(leader, "PUT", "/v1/backup", file.read_bytes()).status == 503


def test_restore_that_would_fill_the_disk_is_rejected(leader, monkeypatch):
    monkeypatch.setattr(leader._app.gateway.transfers, "_spare_bytes", 1 << 60)
    assert send_http(leader, "PUT", "/v1/backup", MEGABYTE).status == 507


def test_stalled_downloads_occupy_transfer_slots_until_they_disconnect(follower):
    for number in range(12):  # more than the socket buffers hold
        send_http(follower, "PUT", f"/v1/keys/large/{number}", MEGABYTE)
    host, port = follower.clients.rsplit(":", 1)
    slow = []
    for _ in range(backup.MAX_TRANSFERS):
        one = socket.create_connection((host, int(port)), timeout=WAIT_TIMEOUT)
        slow.append(one)
        one.sendall(f"GET /v1/backup HTTP/1.1\r\nhost: {follower.clients}\r\n\r\n".encode())
        assert one.recv(12) == b"HTTP/1.1 200"
    assert send_http(follower, "GET", "/v1/backup").status == 503
    assert value_of(follower, "large/11") == MEGABYTE
    for one in slow:
        one.close()
    eventually(lambda: send_http(follower, "GET", "/v1/backup").status == 200, "a slot is free again")


def test_failure_to_create_the_temporary_file_frees_the_transfer_slot(leader, monkeypatch):
    with monkeypatch.context() as change:
        change.setattr(leader._app.gateway.transfers, "_directory", "/no/such/directory")
        for _ in range(backup.MAX_TRANSFERS + 1):
            assert send_http(leader, "PUT", "/v1/backup", MEGABYTE).status == 507
    assert send_http(leader, "GET", "/v1/backup").status == 200


def test_backup_is_retryable_if_slots_run_out_before_its_first_byte(follower, monkeypatch):
    send_http(follower, "PUT", "/v1/keys/colour", b"red")
    ours, taken = follower._app.gateway.transfers, backup._await_snapshot

    async def taken_while_others_begin(future):
        meta = await taken(future)
        monkeypatch.setattr(ours, "_count", backup.MAX_TRANSFERS)
        return meta

    monkeypatch.setattr(backup, "_await_snapshot", taken_while_others_begin)
    answer = send_http(follower, "GET", "/v1/backup")
    assert (answer.status, answer.headers["retry-after"]) == (503, "5")


def test_backup_restore_and_snapshot_require_admin_rights(tmp_path):
    tokens = [("reader", "read", "6b86b273ff34fce19d6b804eff5a3f5747ada4eaa22f1d49c01e52ddb7875b4b")]
    with running(tmp_path, size=1, rights=AccessList(tokens)) as (server,):
        for method, path in (("GET", "backup"), ("PUT", "backup"), ("POST", "snapshot")):
            assert send_http(server, method, f"/v1/{path}").status == 401
            assert send_http(server, method, f"/v1/{path}", Authorization="Bearer 1").status == 403


def test_snapshot_route_takes_a_snapshot(follower):
    send_http(follower, "PUT", "/v1/keys/colour", b"red")
    answer = send_http(follower, "POST", "/v1/snapshot")
    assert (answer.status, answer.json["index"] > 0) == (200, True)


def test_progress_is_shown_on_a_terminal(monkeypatch):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stderr", terminal)
    with ProgressLine("backup", 4_000_000) as progress:
        progress.add(1_000_000)
    assert "backup: 25 % of 4.0 MB" in terminal.getvalue()
    assert terminal.getvalue().endswith("\r\x1b[K")


@pytest.mark.usefixtures("oldest_rules")
def test_restore_that_would_stop_an_older_member_is_rejected(tmp_path, capsys):
    file = tmp_path / "delayed.backup"
    with running(tmp_path / "source", size=1) as (source,):
        pyraft("queue", "put", "q", "item", "--delay", "1000", server=source, capsys=capsys)
        pyraft("backup", str(file), server=source, capsys=capsys)

    with running(tmp_path / "target") as servers:
        pyraft("put", "kept", "1", server=servers[0], capsys=capsys)
        # The leader, whichever it is, asks only the other two.
        upgrades = [report_old_version(server._app.gateway) for server in servers]

        def restore():
            return send_http(servers[0], "PUT", "/v1/backup?forward=true", file.read_bytes())

        def rejection():
            response = restore()
            assert response.status != 204
            return b"requires cluster version 3: upgrade pyraft on n" in response.body and response

        assert eventually(rejection, "the leader names a member").status == 409
        assert pyraft("get", "kept", server=servers[0], capsys=capsys).out.strip() == "1"
        assert {server.fsm.cluster_version for server in servers} == {1}

        for upgrade in upgrades:
            upgrade()
        eventually(lambda: restore().status == 204, "the backup is restored")
        eventually(lambda: servers[1].fsm.store.queue_size("q").delayed == 1, "the item has arrived")
