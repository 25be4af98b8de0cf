"""What is typed wrongly on the first day, and whether the answer says what to do."""

from __future__ import annotations

import argparse
import hashlib
import io
import os
import tempfile

import pytest

from pyraft import Client, NotAppliedError
from pyraft.cli import main, serve
from pyraft.cli.main import make_parser
from pyraft.cli.process import find_place
from pyraft.server import Rights
from tests.support.certificates import make_tls
from tests.support.http_clusters import running
from tests.support.ports import free_ports


def test_the_port_for_members_is_named_as_such(tmp_path, capsys):
    with running(tmp_path, 1) as (server,):
        address = server.raft.status().address
        assert main(["get", "x", "--servers", address, "--timeout", "0.3"]) == 3
        assert "its client port and not its member port" in capsys.readouterr().err
        with Client(address, timeout=0.5) as client, pytest.raises(NotAppliedError, match="member port"):
            client.put("x", b"1").result()


def test_who_forgets_tls_or_has_too_much_of_it_is_told(tmp_path, capsys):
    tls = make_tls(tmp_path, "cluster")
    with running(tmp_path / "with", 1, tls=tls) as (server,):
        assert main(["get", "x", "--servers", server.clients, "--timeout", "0.3"]) == 3
        assert "see --ca" in capsys.readouterr().err
    with running(tmp_path / "without", 1) as (server,):
        arguments = ["--servers", server.clients, "--timeout", "0.3", "--ca", str(tmp_path / "ca.pem")]
        assert main(["get", "x", *arguments]) == 3
        assert "the server does not use TLS" in capsys.readouterr().err


def test_a_token_may_come_out_of_a_file_with_its_line_end(tmp_path, capsys, monkeypatch):
    rights = Rights([("ann", "write", hashlib.sha256(b"secret").hexdigest())])
    with running(tmp_path, 1, rights=rights) as (server,):
        arguments = ["add", "count", "--servers", server.clients]
        assert main(arguments) == 2
        assert "PYRAFT_TOKEN" in capsys.readouterr().err
        monkeypatch.setenv("PYRAFT_TOKEN", "secret\r")
        assert main(arguments) == 0
        with Client(server.clients, token="secret\r\n") as client:
            assert client.add("count").result() == 2


@pytest.mark.parametrize("between", ["\n", "\r\n", "; ", " "], ids=repr)
def test_servers_may_come_out_of_a_file(tmp_path, monkeypatch, between):
    (nobody,) = free_ports(1)
    with running(tmp_path, 1) as (server,):
        servers = f"127.0.0.1:{nobody}{between}{server.clients}{between}"
        monkeypatch.setenv("PYRAFT_SERVERS", f"'{servers}'")  # as `docker --env-file` leaves it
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
        (["backup", "no-such-folder/file"], "create it first"),
    ],
    ids=lambda value: " ".join(value[:1]) if isinstance(value, list) else value,
)
def test_the_answer_says_what_to_do(arguments, hint, capsys, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *arguments: None)  # it is this process's
    assert main(arguments) == 2
    said = capsys.readouterr().err
    assert said.startswith("pyraft: ")
    assert hint in said


@pytest.mark.parametrize("host", ["db..example", "x" * 64, "m\udcc3ller"], ids=ascii)
def test_a_host_that_cannot_be_is_no_traceback(host, capsys):
    assert main(["get", "x", "--servers", f"{host}:7100", "--timeout", "0.1"]) == 3
    assert "failed to connect" in capsys.readouterr().err


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="there is none on this system")
def test_a_full_output_is_no_traceback_and_no_reason_to_repeat(capsys, monkeypatch):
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
def test_a_path_out_of_a_variable_that_is_not_set_is_none(typed, tmp_path, monkeypatch, capsys):
    """It would be the working directory, or a server without the guard, and a token without TLS."""
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit, match="2"):
        main(typed)
    assert "the path is empty; check for an unset variable" in capsys.readouterr().err
    assert not os.listdir(tmp_path)


def test_a_servers_directory_is_no_backup(tmp_path, capsys):
    assert main(["restore", str(tmp_path), "--yes"]) == 2
    assert "is a directory, but a backup is a file written by `pyraft backup`" in capsys.readouterr().err


def test_a_certificate_is_not_left_out_without_a_word(capsys):
    assert main(["put", "x", "1", "--certificate", "me.pem", "--key", "me.key"]) == 2
    assert "need --ca" in capsys.readouterr().err


def test_a_key_is_written_under_its_own_name_whatever_private_key_is_shown(tmp_path, capsys):
    """``--key`` behind ``colour`` must not take its place."""
    with running(tmp_path / "with", 1, tls=make_tls(tmp_path, "cluster")) as (server,):
        ca, mine, private = (str(tmp_path / name) for name in ("ca.pem", "cert.pem", "key.pem"))
        tls = ["--servers", server.clients, "--ca", ca, "--certificate", mine, "--key", private]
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


def test_no_option_takes_the_place_of_an_argument():
    def look(parser):
        places = [action.dest for action in parser._actions if action.dest != argparse.SUPPRESS]
        assert len(places) == len(set(places)), f"{parser.prog} keeps two of {sorted(places)} in one place"
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for child in action.choices.values():
                    look(child)

    look(make_parser())


def test_a_container_whose_own_files_are_read_only_has_tls_all_the_same(tmp_path, monkeypatch):
    """The standard library takes private keys out of files only."""
    make_tls(tmp_path, "cluster")
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", list)
    ca, mine, private = (str(tmp_path / name) for name in ("ca.pem", "cert.pem", "key.pem"))
    tls = ["--ca", ca, "--certificate", mine, "--key", private]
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
    find_place(str(tmp_path / "n1"))
    assert tempfile.gettempdir() == str(tmp_path / "n1")
    serve._open(make_parser().parse_args([*command, "--advertise", "127.0.0.1:7000", *tls])).stop()
    assert not list((tmp_path / "n1").glob("pyraft-tls-*"))
