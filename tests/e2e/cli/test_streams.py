"""Tests for the CLI with closed, broken or unusual standard streams, as in cron jobs and pipelines."""

import io
import json
import os
import signal
import subprocess
import sys
from argparse import Namespace

import pytest

from pyraft.cli import main
from pyraft.cli.output import confirm, print_safely
from pyraft.config import MAX_MESSAGE_BYTES
from tests.support.http_clusters import running, send_http
from tests.support.http_proxies import proxy
from tests.support.ports import free_ports
from tests.support.project import environment
from tests.support.scripted_http import Mock

STATUS = {
    "healthy": False,
    "leader": None,
    "failure_tolerance": 0,
    "members": [],
    "headline": "nobody leads",
    "wrong": ["a", "b"],
    "removed": None,
    "warnings": [],
    "diverged": [],
    "changed_replay": {},
}


def broken_pipe():
    """Return the write end of a pipe whose read end is closed."""
    reader, writer = os.pipe()
    os.close(reader)
    return open(writer, "w", encoding="utf-8")


def test_descriptors_of_closed_standard_streams_are_not_reused():
    """If a data file reused such a descriptor, error output would corrupt it."""
    program = (
        "import os, sys; from pyraft.cli import main; code = main(['completion', 'bash']); "
        "sys.exit(100 * code + os.open(os.devnull, os.O_RDONLY))"
    )
    ended = subprocess.run(["sh", "-c", '"$0" -c "$1" <&- >&- 2>&-', sys.executable, program], check=False)
    assert 2 < ended.returncode < 100


@pytest.fixture(scope="module")
def large_value(tmp_path_factory):
    """The address of a server whose key ``k`` has a value that exceeds the capacity of a pipe."""
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        send_http(server, "PUT", "/v1/keys/k", b"z" * 1_500_000)
        yield server.clients


@pytest.mark.parametrize("command", ["get k", "get k --json", "export"])
def test_unbuffered_output_is_not_silently_truncated(large_value, command, tmp_path):
    program = [sys.executable, "-Bu", "-m", "pyraft", *command.split(), "--servers", large_value]
    with subprocess.Popen(program, env=environment(), stdout=subprocess.PIPE, bufsize=0) as process:
        output = process.stdout.read(1)
        process.send_signal(signal.SIGSTOP)  # Like Ctrl-Z, this ends a blocked write early.
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)
        output += process.stdout.read()
    assert (process.returncode, b"z" * 1_500_000 in output) == (0, True)

    # The file reaches its size limit during the last write, as on a full disk.
    with open(tmp_path / "output", "wb") as file:
        file.seek(4096 * 512 - len(output) + 1)
        limited = ["sh", "-c", 'ulimit -f 4096; exec "$@"', "sh", *program]
        ended = subprocess.run(limited, env=environment(), stdout=file, stderr=subprocess.PIPE, check=False)
    assert ended.returncode != 0
    assert b"File too large" in ended.stderr


def test_application_can_wrap_unbuffered_output_again():
    """A state machine's module may choose its own encoding in this way when the CLI imports it."""
    program = """
import io, sys
from pyraft.cli import main
main(["completion", "bash"])
sys.stdout = io.TextIOWrapper(sys.stdout.buffer, "utf-8")
print("still open")
"""
    output = subprocess.check_output([sys.executable, "-uc", program], env=environment())
    assert output.endswith(b"still open\n")


def test_put_rejects_closed_or_endless_stdin(capsys, monkeypatch):
    unreachable = ["--servers", f"127.0.0.1:{free_ports(1)[0]}", "--timeout", "0.1"]
    monkeypatch.setattr("sys.stdin", None)
    assert main(["put", "x", "-", *unreachable]) == 2
    assert "standard input is closed" in capsys.readouterr().err
    with open("/dev/zero", encoding="latin-1") as endless:
        monkeypatch.setattr("sys.stdin", endless)
        assert main(["put", "x", "-", *unreachable]) == 2
    assert "exceeds 3145728 bytes" in capsys.readouterr().err
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(bytes(MAX_MESSAGE_BYTES))))
    assert main(["put", "x", "-", *unreachable]) == 3  # A value of exactly the limit is accepted.


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_characters_outside_the_output_encoding_are_escaped(encoding, monkeypatch):
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, encoding))
    entry = {"key": "ключ", "revision": 3, "value": "x" * 100}
    with proxy(200, body=json.dumps({"keys": [entry], "index": 3}).encode()) as address:
        assert main(["list", "--servers", address]) == 0
    shown = "ключ  3         " + "x" * 60 + "…\n"
    assert written.getvalue().endswith(shown.encode(encoding, "backslashreplace"))


class RecordingStream(io.StringIO):
    def __init__(self):
        super().__init__()
        self.pieces = []

    def write(self, text):
        self.pieces.append(text)
        return len(text)


def test_line_and_newline_are_written_in_one_call():
    """With unbuffered output, which is common in containers, another writer could get in between."""
    stream = RecordingStream()

    print_safely("one", stream)

    assert [piece for piece in stream.pieces if piece] == ["one\n"]


def test_broken_pipe_does_not_change_the_exit_code(monkeypatch):
    with proxy(200, body=json.dumps(STATUS).encode()) as address, broken_pipe() as output:
        monkeypatch.setattr("sys.stdout", output)
        assert main(["status", "--servers", address]) == 1
    monkeypatch.undo()  # From Python 3.14, argparse inspects stdout, which is now closed.
    with broken_pipe() as output:
        monkeypatch.setattr("sys.stderr", output)
        assert main(["get", ""]) == 2


def test_confirmed_action_proceeds_when_stderr_is_a_broken_pipe(monkeypatch):
    with broken_pipe() as output:
        monkeypatch.setattr("sys.stderr", output)
        confirm(Namespace(yes=True), "It replaces everything.", "Replace it?")


def test_watch_exits_when_its_output_pipe_is_closed(monkeypatch):
    event = {"index": 3, "whole": True, "puts": [], "deletes": [], "more": False}
    event["puts"] = [{"key": "x", "revision": 3, "value": "1"}]
    with proxy(200, body=f"data: {json.dumps(event)}\n\n".encode()) as address, broken_pipe() as output:
        monkeypatch.setattr("sys.stdout", output)
        assert main(["watch", "--servers", address]) == 0


def test_watch_prints_no_deletes_for_an_interrupted_full_snapshot(capsys):
    """After a failover, the next member sends only the changes since the last complete event."""

    def event(index, key, is_whole, has_more=False):
        puts = [{"key": key, "revision": index, "value": "1"}]
        data = {"index": index, "whole": is_whole, "puts": puts, "deletes": [], "more": has_more}
        return f"{'' if has_more else f'id: {index}'}\ndata: {json.dumps(data)}\n\n".encode()

    responses = [
        (200, event(3, "a", True) + event(4, "b", False) + event(5, "z", False)[:-20]),
        (200, event(9, "a", True, has_more=True)),
        (200, event(9, "c", False)),
    ]
    with Mock(lambda *request: responses.pop(0) if responses else (403, b"{}")).running() as address:
        assert main(["watch", "--servers", address]) == 2
    assert [line.split()[:2] for line in capsys.readouterr().out.splitlines()] == [
        ["put", "a"],
        ["put", "b"],
        ["put", "a"],
        ["put", "c"],
    ]
