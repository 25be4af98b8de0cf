"""Tests for the arguments, warnings and signal handling of ``pyraft serve``."""

import errno
import logging
import os
import socket
import subprocess
import sys
from contextlib import suppress
from itertools import chain

import pytest

from pyraft import Config
from pyraft.cli.exit_codes import USAGE, ExitError
from pyraft.cli.main import main, make_parser
from pyraft.cli.serve import (
    _LogFormatter,
    _open,
    _warn_if_root,
    exit_code,
    parse_config,
    parse_members,
)
from pyraft.errors import CorruptStoreError, StorageError, StoreFullError
from tests.support.clusters import eventually
from tests.support.ports import free_ports
from tests.support.serve_processes import Process, is_ready
from tests.support.terminals import in_terminal


@pytest.mark.parametrize(("arguments", "is_on"), [([], False), (["--lease-reads"], True)], ids=["off", "on"])
def test_lease_reads_flag_enables_lease_reads(arguments, is_on, tmp_path):
    ports = [
        "--address",
        "127.0.0.1:0",
        "--clients",
        "127.0.0.1:0",
        "--join",
        "127.0.0.1:7000",
    ]  # The server is never started.
    options = make_parser().parse_args(["serve", str(tmp_path), "--id", "n1", *ports, *arguments])

    server = _open(options)
    server.stop()

    assert server.raft._config.lease_reads is is_on


@pytest.mark.parametrize("option", ["--cl", "--cli", "--clie", "--clien", "--client", "--clients"])
def test_abbreviations_of_clients_are_not_ambiguous_with_client_ca(option):
    for words in ([option, "127.0.0.1:1"], [f"{option}=127.0.0.1:1"]):
        options = make_parser().parse_args(["serve", "data", "--id", "n1", *words, "--client-ca", "ca.pem"])
        assert (options.clients, options.client_ca) == ("127.0.0.1:1", "ca.pem")


def test_set_option_overrides_config_fields(tmp_path):
    typed = ["heartbeat_timeout=3", "election_timeout = 4.5", "snapshot_threshold=100", "lease_reads=True"]
    arguments = ["serve", str(tmp_path), "--id", "n1", "--address", "127.0.0.1:0", "--clients", "127.0.0.1:0"]
    arguments += [
        *chain(*(["--set", text] for text in typed)),
        "--join",
        "127.0.0.1:7000",
    ]  # The server is never started.

    server = _open(make_parser().parse_args(arguments))
    server.stop()

    assert server.raft._config == Config(
        local_id="n1", heartbeat_timeout=3.0, election_timeout=4.5, snapshot_threshold=100, lease_reads=True
    )


@pytest.mark.parametrize(
    ("texts", "why"),
    [
        (["heartbeat=3"], "unknown setting; use one of heartbeat_timeout, "),
        (["local_id=n2"], "unknown setting"),
        (["heartbeat_timeout"], "must be a number of seconds"),
        (["snapshot_threshold=1.5"], "must be an integer"),
        (["pre_vote=off"], "must be true or false"),
        (["commit_timeout=1", "commit_timeout=2"], "given more than once"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_invalid_setting_is_a_usage_error_with_a_reason(texts, why):
    with pytest.raises(ExitError, match=why) as end:
        parse_config(texts)
    assert end.value.code == USAGE


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_root_is_warned_about_a_directory_owned_by_another_user(tmp_path, caplog):
    for directory in (tmp_path, tmp_path / "to come"):
        _warn_if_root(str(directory))
    assert not caplog.records
    os.chown(tmp_path, 4242, 4242)
    _warn_if_root(str(tmp_path))
    assert f"`chown -R 4242 {tmp_path}`" in caplog.text


def test_log_formatter_escapes_control_characters_from_peers():
    record = logging.LogRecord("pyraft", logging.WARNING, "", 0, "n2 says: %s", ("\x1b[2J\nn3 leads",), None)
    assert _LogFormatter("%(message)s").format(record) == "n2 says: \\x1b[2J\\nn3 leads"


def test_port_in_use_is_reported_while_stdin_is_held_open(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        command = ["serve", tmp_path, "--id", "n1", "--clients", address, "--address", "127.0.0.1:0"]
        process = subprocess.Popen(
            [sys.executable, "-m", "pyraft", *command, "--until-eof"],
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        with process:
            output = process.stderr.read()

    assert process.returncode == 1, output
    assert output.startswith(f"pyraft: cannot listen on {address}") and output.count("\n") == 1


@pytest.mark.parametrize(
    "text",
    [
        "n1 = 10.0.0.1:7000, n2= 10.0.0.2:7000 ",
        "n1=10.0.0.1:7000\r\nn2=10.0.0.2:7000\r\n",
        "\ufeffn1=10.0.0.1:7000\r\nn2=10.0.0.2:7000\r\n",
        '"n1=10.0.0.1:7000,n2=10.0.0.2:7000"',
    ],
    ids=["spaces", "newlines", "byte order mark", "quoted"],
)
def test_members_list_accepts_whitespace_newlines_and_quotes(text):
    assert parse_members(text) == {"n1": "10.0.0.1:7000", "n2": "10.0.0.2:7000"}


def test_members_list_rejects_a_remark():
    with pytest.raises(ExitError, match=r"must list ID=HOST:PORT.*# a remark"):
        parse_members("n1=a:1\n# a remark")


def test_an_id_that_looks_like_a_comment_is_accepted_with_a_warning(tmp_path, capsys):
    peer, port = free_ports(2)
    server = Process(tmp_path, "#1", port, {"#1": peer})
    server.start()
    try:
        eventually(lambda: is_ready(server) or server.process.poll(), "the server is ready or has failed")
        assert server.log.read_text().count("'#1' counts as a voter") == 1
        assert main(["members", "set", f"#1=127.0.0.1:{peer}", "--dry-run", "--servers", server.clients]) == 0
        assert "'#1' counts as a voter" in capsys.readouterr().err
    finally:
        server.kill()


def test_members_list_without_the_local_id_is_rejected(tmp_path):
    arguments = ["serve", str(tmp_path), "--id", "n1", "--members", "N1=10.0.0.1:7000"]
    with pytest.raises(ExitError, match="lists 'N1' but not this server; add 'n1'"):
        _open(make_parser().parse_args(arguments))


@pytest.mark.parametrize("empty", ["", " ", ",\n"], ids=repr)
def test_empty_members_list_does_not_bootstrap_a_cluster(tmp_path, empty):
    """With an unset variable, three servers would bootstrap three clusters that all acknowledge writes."""
    arguments = ["serve", str(tmp_path / "n1"), "--id", "n1", "--clients", "127.0.0.1:0", "--members", empty]
    with pytest.raises(ExitError, match="each server would bootstrap its own cluster"):
        _open(make_parser().parse_args(arguments))
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(("first", "then"), [("n1", "."), (".", "n1")], ids=["above", "below"])
def test_volume_mounted_at_the_wrong_level_does_not_create_a_new_server(tmp_path, first, then):
    """The new server would immediately lead a single-node cluster with an empty state."""

    def start(directory, id="n1", *more):
        ports = ["--address", "127.0.0.1:0", "--advertise", "127.0.0.1:7000", "--clients", "127.0.0.1:0"]
        _open(make_parser().parse_args(["serve", str(directory), "--id", id, *ports, *more])).stop()

    start(tmp_path / "volume" / first)
    with pytest.raises(ExitError, match="contains no server data, but the data of 'n1' is in '.*volume"):
        start(tmp_path / "volume" / then)
    start(tmp_path / "volume" / first)
    start(tmp_path / "volume" / then, "n2")


_HANG_UP = """
import os, signal, sys
from pyraft.cli.process import on_hangup
# These tests may have been started with nohup themselves.
signal.signal(signal.SIGHUP, signal.SIG_IGN if sys.argv[1] == "nohup" else signal.SIG_DFL)
on_hangup(lambda number, frame: print("stops", flush=True))
signal.raise_signal(signal.SIGHUP)
print("continues", flush=True)
"""


@pytest.mark.parametrize(
    ("has_terminal", "how", "output"),
    [(True, "", ["stops", "continues"]), (True, "nohup", ["continues"]), (False, "", ["continues"])],
    ids=["in a terminal", "with nohup", "as a daemon"],
)
def test_sighup_stops_only_a_process_attached_to_a_terminal(has_terminal, how, output):
    command = [sys.executable, "-c", _HANG_UP, how]
    if not has_terminal:
        done = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=100)
        assert done.stdout.split("\n")[:-1] == output, done.stderr
        return
    printed = b""
    with in_terminal(command) as (process, terminal):
        with suppress(OSError):  # Linux raises EIO once the other end is closed.
            while piece := os.read(terminal, 1 << 16):
                printed += piece
        assert process.wait(100) == 0, printed
    assert printed.decode().split("\r\n")[:-1] == output


@pytest.mark.parametrize(
    ("failure", "cause", "code"),
    [
        (StoreFullError(), None, 1),
        (StorageError(), StoreFullError(), 1),
        (StorageError(), OSError(errno.EDQUOT, "quota exceeded"), 1),
        (StorageError(), OSError(errno.EIO, "I/O error"), 1),
        (StorageError(), None, 1),
        (StorageError(), CorruptStoreError(), 5),
        (CorruptStoreError(), None, 5),
    ],
)
def test_full_or_failing_disk_is_not_reported_as_corruption(failure, cause, code):
    failure.__cause__ = cause
    assert exit_code(failure) == code
