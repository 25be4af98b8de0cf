"""Tests that common usage mistakes produce an error message that explains the fix."""

import argparse
import hashlib
import io
import os
import tempfile

import pytest

from pyraft import Client, NotAppliedError
from pyraft.cli import main, serve
from pyraft.cli.main import make_parser
from pyraft.cli.process import ensure_temp_dir
from pyraft.server import AccessList
from tests.support.certificates import make_tls
from tests.support.clusters import EXPIRING_TIMEOUT
from tests.support.http_clusters import running
from tests.support.ports import free_ports


def test_connecting_to_the_member_port_is_diagnosed(tmp_path, capsys):
    with running(tmp_path, 1) as (server,):
        address = server.raft.status().address
        assert main(["get", "x", "--servers", address, "--timeout", str(EXPIRING_TIMEOUT)]) == 3
        assert "its client port and not its member port" in capsys.readouterr().err
        with (
            Client(address, timeout=EXPIRING_TIMEOUT) as client,
            pytest.raises(NotAppliedError, match="member port"),
        ):
            client.put("x", b"1").result()


def test_tls_mismatch_is_diagnosed_in_both_directions(tmp_path, capsys):
    tls = make_tls(tmp_path, "cluster")
    with running(tmp_path / "with", 1, tls=tls) as (server,):
        assert main(["get", "x", "--servers", server.clients, "--timeout", str(EXPIRING_TIMEOUT)]) == 3
        assert "see --ca" in capsys.readouterr().err
    with running(tmp_path / "without", 1) as (server,):
        arguments = [
            "--servers",
            server.clients,
            "--timeout",
            str(EXPIRING_TIMEOUT),
            "--ca",
            str(tmp_path / "ca.pem"),
        ]
        assert main(["get", "x", *arguments]) == 3
        assert "the server does not use TLS" in capsys.readouterr().err


def test_trailing_newline_in_a_token_is_ignored(tmp_path, capsys, monkeypatch):
    rights = AccessList([("ann", "write", hashlib.sha256(b"secret").hexdigest())])
    with running(tmp_path, 1, rights=rights) as (server,):
        arguments = ["add", "count", "--servers", server.clients]
        assert main(arguments) == 2
        assert "PYRAFT_TOKEN" in capsys.readouterr().err
        monkeypatch.setenv("PYRAFT_TOKEN", "secret\r")
        assert main(arguments) == 0
        with Client(server.clients, token="secret\r\n") as client:
            assert client.add("count").result() == 2


@pytest.mark.parametrize("between", ["\n", "\r\n", "; ", " "], ids=repr)
def test_server_list_accepts_other_separators_and_quotes(tmp_path, monkeypatch, between):
    (unused_port,) = free_ports(1)
    with running(tmp_path, 1) as (server,):
        servers = f"127.0.0.1:{unused_port}{between}{server.clients}{between}"
        monkeypatch.setenv("PYRAFT_SERVERS", f"'{servers}'")  # `docker --env-file` keeps the quotes.
        assert main(["put", "x", "1"]) == 0
        with Client(servers) as client:
            assert client.add("x").result() == 2


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["dev", __file__], "Specify a writable directory"),
        (["dev", f"{__file__}/below"], "Specify a writable directory"),
        (["dev", "--clients-port", "65534"], "between 1 and 65535"),
        (["dev", "--clients-port", "7001"], "at least 3 apart"),
        (["serve", "never-made", "--id", "n1", "--clients", "0.0.0.0:0"], "pass --insecure"),
        (["put", "x", "1", "--token", "two\nlines"], "the token must consist of printable ASCII"),
        (["restore", "no-such-file"], "failed to read"),
        (["backup", "-"], "Write to a file, then copy or compress it"),
        (["backup", "/dev/null"], "Write to a file, then copy or compress it"),
        (["backup", __file__], "not a backup. Choose another name"),
        (["backup", "no-such-folder/file"], "create it first"),
    ],
    ids=lambda value: " ".join(value[:1]) if isinstance(value, list) else value,
)
def test_usage_error_includes_a_hint(arguments, hint, capsys, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *arguments: None)  # Keep pytest's signal handlers.
    assert main(arguments) == 2
    stderr = capsys.readouterr().err
    assert stderr.startswith("pyraft: ")
    assert hint in stderr


@pytest.mark.parametrize("host", ["db..example", "x" * 64, "m\udcc3ller"], ids=ascii)
def test_invalid_host_name_is_reported_without_a_traceback(host, capsys):
    assert main(["get", "x", "--servers", f"{host}:7100", "--timeout", "0.1"]) == 3
    assert "failed to connect" in capsys.readouterr().err


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
def test_full_output_device_is_reported_as_an_unknown_outcome(capsys, monkeypatch):
    full = os.open("/dev/full", os.O_WRONLY)
    with io.TextIOWrapper(io.FileIO(full, "w"), write_through=True) as output:
        monkeypatch.setattr("sys.stdout", output)
        assert main(["completion", "bash"]) == 4
    assert "No space left" in capsys.readouterr().err


@pytest.mark.parametrize(
    "typed",
    [
        ["serve", "", "--id", "n1"],
        ["serve", "data", "--id", "n1", "--tokens", ""],
        ["serve", "data", "--id", "n1", "--ca", "", "--certificate", "", "--key", ""],
        ["put", "x", "1", "--ca", ""],
        ["dev", ""],
        ["recover", "", "--yes"],
        ["recover", "data", "", "--yes"],
        ["backup", ""],
        ["restore", "", "--yes"],
    ],
    ids=" ".join,
)
def test_empty_path_is_rejected(typed, tmp_path, monkeypatch, capsys):
    """An unset variable could select the working directory, or silently disable authentication or TLS."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="2"):
        main(typed)
    assert "the path is empty; check for an unset variable" in capsys.readouterr().err
    assert not os.listdir(tmp_path)


def test_restore_rejects_a_directory(tmp_path, capsys):
    assert main(["restore", str(tmp_path), "--yes"]) == 2
    assert "is a directory, but a backup is a file written by `pyraft backup`" in capsys.readouterr().err


def test_client_certificate_without_ca_is_rejected(capsys):
    assert main(["put", "x", "1", "--certificate", "me.pem", "--key", "me.key"]) == 2
    assert "need --ca" in capsys.readouterr().err


def test_key_option_does_not_override_the_key_argument(tmp_path, capsys):
    """The TLS option ``--key`` must not replace the positional key ``colour``."""
    with running(tmp_path / "with", 1, tls=make_tls(tmp_path, "cluster")) as (server,):
        ca, certificate, private = (str(tmp_path / name) for name in ("ca.pem", "cert.pem", "key.pem"))
        tls = ["--servers", server.clients, "--ca", ca, "--certificate", certificate, "--key", private]
        assert main(["put", "colour", "red", *tls]) == 0
        assert main(["list", *tls]) == 0
        listed = capsys.readouterr().out
        assert "colour" in listed and "key.pem" not in listed
        assert main(["delete", *tls, "colour"]) == 0


@pytest.mark.parametrize("output", [[], ["--json"]], ids=["table", "json"])
def test_status_prints_member_warnings_on_stderr(tmp_path, capsys, output):
    with running(tmp_path / "single-ca", 1, tls=make_tls(tmp_path, "cluster")) as (server,):
        ca, certificate, key = (str(tmp_path / name) for name in ("ca.pem", "cert.pem", "key.pem"))
        tls = ["--servers", server.clients, "--ca", ca, "--certificate", certificate, "--key", key]
        assert main(["put", "color", "red", *tls]) == 0
        (warning,) = server._app.gateway.describe()["warnings"]
        capsys.readouterr()
        assert main(["status", *tls, *output]) == 0
        printed = capsys.readouterr()
    assert printed.err == f"pyraft: warning from n1: {warning}\n"
    assert "warning from" not in printed.out


def test_no_two_arguments_share_a_destination():
    def check(parser):
        destinations = [action.dest for action in parser._actions if action.dest != argparse.SUPPRESS]
        assert len(destinations) == len(set(destinations)), (
            f"{parser.prog} has a duplicate destination in {sorted(destinations)}"
        )
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for child in action.choices.values():
                    check(child)

    check(make_parser())


def test_tls_works_without_a_writable_temporary_directory(tmp_path, monkeypatch):
    """The ssl module loads private keys only from files, and a container's root may be read-only."""
    make_tls(tmp_path, "cluster")
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", list)
    ca, certificate, private = (str(tmp_path / name) for name in ("ca.pem", "cert.pem", "key.pem"))
    tls = ["--ca", ca, "--certificate", certificate, "--key", private]
    command = [
        "serve",
        str(tmp_path / "n1"),
        "--id",
        "n1",
        "--clients",
        "127.0.0.1:0",
        "--address",
        "127.0.0.1:0",
    ]
    with pytest.raises(FileNotFoundError):
        tempfile.gettempdir()
    ensure_temp_dir(str(tmp_path / "n1"))
    assert tempfile.gettempdir() == str(tmp_path / "n1")
    serve._open(make_parser().parse_args([*command, "--advertise", "127.0.0.1:7000", *tls])).stop()
    assert not list((tmp_path / "n1").glob("pyraft-tls-*"))
