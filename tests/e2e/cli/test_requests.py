"""Tests for how the CLI validates arguments and handles responses from proxies and failing servers."""

import io
import json
import os

import pytest

from pyraft.cli import main
from pyraft.cli.cluster import ClusterClient, read_token
from pyraft.cli.exit_codes import ExitError
from pyraft.cli.main import make_parser
from pyraft.configuration import Configuration
from pyraft.snapshots.backup_file import save_backup
from pyraft.snapshots.base import SnapshotMeta
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT
from tests.support.http_proxies import REFUSAL, proxy
from tests.support.ports import free_ports


@pytest.mark.parametrize(
    ("status", "code"), [(301, 2), (307, 2), (429, 3), (502, 3), (503, 3), (504, 3), (524, 3)]
)
def test_proxy_response_is_not_treated_as_success(status, code):
    with proxy(status) as address:
        assert main(["put", "colour", "red", "--servers", address]) == 4
        timeout = 0.05 if code == 3 else WAIT_TIMEOUT  # Only a retryable response lets it expire.
        assert main(["get", "colour", "--servers", address, "--timeout", str(timeout)]) == code


@pytest.mark.parametrize("status", [200, 307, 404, 408, 413, 429, 502, 503, 504, 524])
def test_restore_is_not_retried_after_a_proxy_response(status, tmp_path, capsys):
    file = tmp_path / "a.backup"
    save_backup(SnapshotMeta("1-1", 1, 1, Configuration.of_voters({"n1": "n1:1"}), 1, 0), io.BytesIO(), file)
    cluster = {"leader": "n1", "asked": "n1", "id": "n1", "members": [{"id": "n1", "address": "n1:1"}]}
    with proxy(
        200, 200, status, body=json.dumps(cluster).encode()
    ) as address:  # The two 200s are for the leader and member lookups that precede the restore.
        assert main(["restore", str(file), "--yes", "--servers", address]) == 4
    assert not capsys.readouterr().out


@pytest.mark.parametrize("whole", [0, 30, 300])
def test_backup_truncated_by_a_proxy_is_discarded(whole, tmp_path, capsys):
    """The proxy uses chunked encoding, so the response has no Content-Length to check against."""
    file = tmp_path / "a.backup"
    meta = SnapshotMeta("1-1", 1, 1, Configuration.of_voters({"n1": "n1:1"}), 1, 1000)
    save_backup(meta, io.BytesIO(bytes(1000)), file)
    known = file.read_bytes()
    begin = b"%x\r\n%b\r\n" % (whole, known[:whole]) if whole else b""
    with proxy(200, body=begin + b"200\r\n" + known[whole : whole + 100], length="chunked") as address:
        assert main(["backup", str(tmp_path / "b.backup"), "--servers", address]) == 3
    assert "pyraft: " in capsys.readouterr().err
    assert os.listdir(tmp_path) == ["a.backup"]


def test_a_read_reports_the_title_of_a_proxys_error_page(capsys):
    page = b"<html>\r\n<head><title>502 Bad Gateway</title></head>\r\n<body></body>\r\n</html>"
    with proxy(502, body=page, kind="text/html") as address:
        assert main(["list", "--servers", address, "--timeout", str(EXPIRING_TIMEOUT)]) == 3
    assert capsys.readouterr().err == "pyraft: status 502 (502 Bad Gateway)\n"


def test_html_response_is_not_treated_as_a_result(capsys):
    """This happens when ``--servers`` points to an unrelated web server."""
    page, entry = b"<!doctype html>", b"red"
    with proxy(200, body=page, kind="text/html") as other, proxy(200, body=entry) as server:
        for arguments in (["get", "colour"], ["status"], ["list"], ["members"]):
            assert main([*arguments, "--servers", other]) == 2
        assert "check that --servers lists pyraft servers" in capsys.readouterr().err
        assert main(["put", "colour", "red", "--servers", other]) == 4
        assert main(["delete", "colour", "--servers", other]) == 4
        assert main(["get", "colour", "--servers", f"{other},{server}"]) == 0
        assert capsys.readouterr().out == "red"


@pytest.mark.parametrize("token", ["", " \n"])
def test_empty_token_is_treated_as_no_token(token):
    assert read_token(make_parser().parse_args(["lock", "x", "true", "--token", token])) is None


def test_cli_finds_a_member_that_accepts_its_token_during_rotation(capsys):
    with proxy(401, body=REFUSAL) as old, proxy(204) as new:
        assert main(["put", "colour", "red", "--servers", f"{old},{new}"]) == 0
        assert main(["put", "colour", "red", "--servers", old]) == 2
    assert f"pyraft: {old}: " in capsys.readouterr().err


def test_terminal_escapes_in_responses_are_escaped(capsys):
    wrong = "n1 has stopped by itself: \x1b[2J"
    status = {"healthy": True, "headline": "degraded", "leader": None, "failure_tolerance": 0, "members": []}
    status |= {"removed": None, "warnings": [], "diverged": [], "changed_replay": {}}
    with proxy(200, body=json.dumps({**status, "wrong": [wrong]}).encode()) as address:
        assert main(["status", "--servers", address]) == 0
    with proxy(400, body=json.dumps({"error": "two\nlines \x1b[2J"}).encode()) as address:
        assert main(["get", "colour", "--servers", address]) == 2
    printed = capsys.readouterr()
    assert printed.out.endswith("- n1 has stopped by itself: \\x1b[2J\n")
    assert printed.err == "pyraft: two\nlines \\x1b[2J\n"


@pytest.mark.parametrize("status", [401, 403, 405, 421])
def test_denial_by_one_member_is_not_final_while_another_has_no_leader(status, capsys, monkeypatch):
    monkeypatch.setattr("pyraft.cli.cluster._MIN_PROBE_SECONDS", EXPIRING_TIMEOUT)
    with proxy(status, body=REFUSAL) as other, proxy(503, 503, 204, body=REFUSAL) as electing:
        assert main(["put", "colour", "red", "--servers", f"{other},{electing}"]) == 0
    with proxy(status, body=REFUSAL) as other, proxy(503, body=REFUSAL) as electing:
        arguments = ["--servers", f"{other},{electing}", "--timeout", str(EXPIRING_TIMEOUT)]
        assert main(["put", "colour", "red", *arguments]) == 3
    assert f"{other}: it says no" in capsys.readouterr().err


def test_backup_skips_members_that_do_not_support_backups(tmp_path, capsys):
    with proxy(404, body=REFUSAL) as old, proxy(503, 409, body=b'{"error": "nothing to back up"}') as new:
        assert main(["backup", str(tmp_path / "file"), "--servers", f"{old},{new}"]) == 1
        assert "nothing to back up" in capsys.readouterr().err
        assert main(["backup", str(tmp_path / "file"), "--servers", old]) == 1


@pytest.mark.parametrize("status", [401, 403, 404])
def test_watch_fails_over_to_a_member_that_grants_access(status, capsys):
    with proxy(status, body=REFUSAL) as other, proxy(503, 400, body=b'{"error": "it answers"}') as knows:
        assert main(["watch", "--servers", f"{other},{knows}"]) == 2
        assert "it answers" in capsys.readouterr().err
        assert main(["watch", "--servers", other]) in (1, 2)
        assert "it says no" in capsys.readouterr().err


def test_watch_reports_that_the_member_closed_the_stream(capsys):
    with proxy(200, 400, body=REFUSAL) as address:
        assert main(["watch", "--servers", address]) == 2
    printed = capsys.readouterr().err
    assert (
        f"{address} closed the stream: it is shutting down or has lost contact with its cluster. Retrying"
        in printed
    )


def test_watch_reports_unavailable_servers_only_once(capsys):
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    with proxy(503, 503, 503, 400, body=REFUSAL) as electing:
        assert main(["watch", "--servers", f"{electing},{unreachable}"]) == 2
    printed = capsys.readouterr().err
    assert printed.count("Retrying until interrupted with Ctrl-C") == 1


def test_watch_prints_a_key_from_a_new_cluster_that_reuses_a_revision(capsys):
    def event(value):
        key = {"key": "colour", "revision": 3, "value": value}
        data = {"index": 3, "whole": True, "puts": [key], "deletes": [], "more": False}
        return f"data: {json.dumps(data)}\n\n".encode()

    with proxy(200, 400, body=event("red") + event("blue")) as address:
        assert main(["watch", "--servers", address]) == 2
    assert capsys.readouterr().out == "put colour red\nput colour blue\n"


def test_watch_keeps_retrying_once_a_member_has_accepted_its_token(capsys):
    event = b'id: 7\ndata: {"index": 7}\n\n'
    with proxy(401, 401, 401, 400, body=REFUSAL) as old:
        with proxy(200, body=event) as new:
            options = make_parser().parse_args(["watch", "--servers", f"{new},{old}"])
            events = ClusterClient(options).watch("/v1/watch")
            assert next(events)["index"] == 7
        with pytest.raises(ExitError, match="it says no"):  # Raised by the 400; each 401 was retried.
            next(events)


@pytest.mark.parametrize(
    "arguments",
    [
        ["get", ""],
        ["get", "\udcff"],
        ["put", "\udcff", "x"],
        ["list", "\udcff"],
        ["members", "add", "", "127.0.0.1:7000"],
        ["members", "remove", "\udcff"],
        ["members", "add", "n4", "\udcff:7000"],
        ["watch", "\udcff"],
        ["lock", "\udcff", "--", "true"],
        ["get", "x", "--servers", " , "],
        ["get", "x", "--servers", "127.0.0.1"],
        ["get", "x", "--token", "two\r\nlines"],
        ["get", "x", "--token", "\N{KEY}"],
        ["lock", "x", "--token", "two\r\nlines", "--", "true"],
        ["get", "x", "--ca", "/no/such/file"],
        ["get", "x", "--ca", __file__],
        ["lock", "x", "--ca", "/no/such/file", "--", "true"],
    ],
    ids=str,
)
def test_invalid_arguments_exit_with_a_usage_error(arguments, capsys):
    command, *rest = arguments
    unreachable = f"127.0.0.1:{free_ports(1)[0]}"
    assert main([command, "--servers", unreachable, *rest]) == 2
    assert capsys.readouterr().err.startswith("pyraft: ")
