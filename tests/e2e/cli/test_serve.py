"""What ``pyraft serve`` makes of its arguments."""

from __future__ import annotations

import logging
import os
import socket
import subprocess
import sys
from contextlib import suppress
from itertools import chain

import pytest

from pyraft import Config
from pyraft.cli.exit_codes import USAGE, End
from pyraft.cli.main import make_parser
from pyraft.cli.serve import _Lines, _open, _warn_alone, _warn_root, config_of, members_of
from pyraft.configuration import Configuration
from tests.support.terminals import in_terminal


@pytest.mark.parametrize(("arguments", "is_on"), [([], False), (["--lease-reads"], True)], ids=["off", "on"])
def test_the_leader_reads_by_its_lease_if_that_is_asked_for(arguments, is_on, tmp_path):
    ports = [
        "--address",
        "127.0.0.1:0",
        "--clients",
        "127.0.0.1:0",
        "--join",
        "127.0.0.1:7000",
    ]  # it is never started
    options = make_parser().parse_args(["serve", str(tmp_path), "--id", "n1", *ports, *arguments])

    server = _open(options)
    server.stop()

    assert server.raft._config.lease_reads is is_on


@pytest.mark.parametrize("option", ["--cl", "--cli", "--clie", "--clien", "--client", "--clients"])
def test_abbreviations_of_clients_are_not_ambiguous_with_client_ca(option):
    for words in ([option, "127.0.0.1:1"], [f"{option}=127.0.0.1:1"]):
        options = make_parser().parse_args(["serve", "data", "--id", "n1", *words, "--client-ca", "ca.pem"])
        assert (options.clients, options.client_ca) == ("127.0.0.1:1", "ca.pem")


def test_settings_of_the_library_may_be_typed(tmp_path):
    typed = ["heartbeat_timeout=3", "election_timeout = 4.5", "snapshot_threshold=100", "lease_reads=True"]
    arguments = ["serve", str(tmp_path), "--id", "n1", "--address", "127.0.0.1:0", "--clients", "127.0.0.1:0"]
    arguments += [
        *chain(*(["--set", text] for text in typed)),
        "--join",
        "127.0.0.1:7000",
    ]  # it is never started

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
def test_a_setting_with_a_slip_in_it_says_what_is_wrong(texts, why):
    with pytest.raises(End, match=why) as end:
        config_of(texts)
    assert end.value.code == USAGE


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run somebody else's server")
def test_root_is_told_whose_server_it_runs(tmp_path, caplog):
    for directory in (tmp_path, tmp_path / "to come"):
        _warn_root(str(directory))
    assert not caplog.records
    os.chown(tmp_path, 4242, 4242)
    _warn_root(str(tmp_path))
    assert f"`chown -R 4242 {tmp_path}`" in caplog.text


@pytest.mark.parametrize(
    ("more", "is_warned"),
    [
        ([], True),
        (["--members", "n1=h:1"], True),
        (["--members", "n1=h:1,n2=h:2"], False),
        (["--join", "h:2"], False),
    ],
    ids=["alone", "in a list of one", "in a list", "joined"],
)
def test_who_began_alone_is_told_to_join_from_now_on(tmp_path, caplog, more, is_warned):
    """Its line would begin an empty cluster after the disk was lost."""
    options = make_parser().parse_args(["serve", str(tmp_path), "--id", "n1", *more])
    for members in ({}, {"n1": "h:1"}):
        _warn_alone(options, Configuration.of_voters(members))
    assert not caplog.records
    _warn_alone(options, Configuration.of_voters({"n1": "h:1", "n2": "h:2"}))
    assert ("Add --join h:2" in caplog.text) is is_warned


def test_what_others_say_stays_on_its_line_of_the_log():
    said = logging.LogRecord("pyraft", logging.WARNING, "", 0, "n2 says: %s", ("\x1b[2J\nn3 leads",), None)
    assert _Lines("%(message)s").format(said) == "n2 says: \\x1b[2J\\nn3 leads"


def test_a_port_that_is_taken_is_named_though_somebody_holds_the_input_open(tmp_path):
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
            said = process.stderr.read()

    assert process.returncode == 1, said
    assert said.startswith(f"pyraft: cannot listen on {address}") and said.count("\n") == 1


@pytest.mark.parametrize(
    "text",
    [
        "n1 = 10.0.0.1:7000, n2= 10.0.0.2:7000 ",
        "n1=10.0.0.1:7000\r\nn2=10.0.0.2:7000\r\n",
        "\ufeffn1=10.0.0.1:7000\r\nn2=10.0.0.2:7000\r\n",
        '"n1=10.0.0.1:7000,n2=10.0.0.2:7000"',
    ],
    ids=["blanks", "out of a file", "out of a file of Windows", "out of a file for Docker"],
)
def test_members_may_be_written_with_blanks_and_in_lines(text):
    assert members_of(text) == {"n1": "10.0.0.1:7000", "n2": "10.0.0.2:7000"}


def test_a_list_without_this_server_shows_whom_it_names(tmp_path):
    arguments = ["serve", str(tmp_path), "--id", "n1", "--members", "N1=10.0.0.1:7000"]
    with pytest.raises(End, match="lists 'N1' but not this server; add 'n1'"):
        _open(make_parser().parse_args(arguments))


@pytest.mark.parametrize("empty", ["", " ", ",\n"], ids=repr)
def test_a_list_out_of_a_variable_that_is_not_set_begins_no_cluster(tmp_path, empty):
    """Three servers would begin three clusters, and each would acknowledge what it is sent."""
    arguments = ["serve", str(tmp_path / "n1"), "--id", "n1", "--clients", "127.0.0.1:0", "--members", empty]
    with pytest.raises(End, match="each server would bootstrap its own cluster"):
        _open(make_parser().parse_args(arguments))
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(("first", "then"), [("n1", "."), (".", "n1")], ids=["above", "below"])
def test_a_volume_that_is_mounted_on_another_level_is_no_new_server(tmp_path, first, then):
    """Alone it would lead at once, with an empty state."""

    def start(directory, id="n1", *more):
        ports = ["--address", "127.0.0.1:0", "--advertise", "127.0.0.1:7000", "--clients", "127.0.0.1:0"]
        _open(make_parser().parse_args(["serve", str(directory), "--id", id, *ports, *more])).stop()

    start(tmp_path / "volume" / first)
    with pytest.raises(End, match="contains no server data, but the data of 'n1' is in '.*volume"):
        start(tmp_path / "volume" / then)
    start(tmp_path / "volume" / first)
    start(tmp_path / "volume" / then, "n2")


_HANG_UP = """
import os, signal, sys
from pyraft.cli.process import on_hangup
# These tests may have been started with nohup themselves.
signal.signal(signal.SIGHUP, signal.SIG_IGN if sys.argv[1] == "nohup" else signal.SIG_DFL)
on_hangup(lambda number, frame: print("ends", flush=True))
signal.raise_signal(signal.SIGHUP)
print("goes on", flush=True)
"""


@pytest.mark.parametrize(
    ("has_terminal", "how", "said"),
    [(True, "", ["ends", "goes on"]), (True, "nohup", ["goes on"]), (False, "", ["goes on"])],
    ids=["in a terminal", "with nohup", "as a daemon"],
)
def test_a_hangup_ends_only_what_belongs_to_a_terminal(has_terminal, how, said):
    command = [sys.executable, "-c", _HANG_UP, how]
    if not has_terminal:
        done = subprocess.run(command, capture_output=True, text=True, start_new_session=True, timeout=100)
        assert done.stdout.split("\n")[:-1] == said, done.stderr
        return
    printed = b""
    with in_terminal(command) as (process, terminal):
        with suppress(OSError):  # so Linux says that nobody has the other end any more
            while piece := os.read(terminal, 1 << 16):
                printed += piece
        assert process.wait(100) == 0, printed
    assert printed.decode().split("\r\n")[:-1] == said
