"""Standard input, output and errors as shells, cron jobs and pipes leave them."""

from __future__ import annotations

import io
import json
import os
import subprocess
import sys
from argparse import Namespace

import pytest

from pyraft.cli import main
from pyraft.cli.output import confirm, tell
from pyraft.config import LARGEST_MESSAGE_BYTES
from tests.e2e.cli.test_requests import proxy
from tests.integration.client.test_failures import Mock
from tests.support.ports import free_ports

STATUS = {"healthy": False, "members": [], "headline": "nobody leads", "wrong": ["a", "b"]}


def unread():
    """A pipe whose reader has gone."""
    reader, writer = os.pipe()
    os.close(reader)
    return open(writer, "w", encoding="utf-8")


def test_no_file_gets_the_number_of_a_stream_that_was_closed():
    """What is written there as an error would get into the data of a server."""
    program = (
        "import os, sys; from pyraft.cli import main; code = main(['completion', 'bash']); "
        "sys.exit(100 * code + os.open(os.devnull, os.O_RDONLY))"
    )
    ended = subprocess.run(["sh", "-c", '"$0" -c "$1" <&- >&- 2>&-', sys.executable, program], check=False)
    assert 2 < ended.returncode < 100


def test_a_value_is_never_what_a_closed_or_endless_input_has(capsys, monkeypatch):
    nobody = ["--servers", f"127.0.0.1:{free_ports(1)[0]}", "--timeout", "0.1"]
    monkeypatch.setattr("sys.stdin", None)
    assert main(["put", "x", "-", *nobody]) == 2
    assert "standard input is closed" in capsys.readouterr().err
    with open("/dev/zero", encoding="latin-1") as endless:
        monkeypatch.setattr("sys.stdin", endless)
        assert main(["put", "x", "-", *nobody]) == 2
    assert "exceeds 3145728 bytes" in capsys.readouterr().err
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(bytes(LARGEST_MESSAGE_BYTES))))
    assert main(["put", "x", "-", *nobody]) == 3  # that much is sent


@pytest.mark.parametrize("encoding", ["ascii", "latin-1", "utf-8"])
def test_any_text_can_be_written_to_any_terminal(encoding, monkeypatch):
    written = io.BytesIO()
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(written, encoding))
    entry = {"key": "ключ", "revision": 3, "value": "x" * 100}
    with proxy(200, body=json.dumps({"keys": [entry], "index": 3}).encode()) as place:
        assert main(["list", "--servers", place]) == 0
    shown = "ключ  3         " + "x" * 60 + "…\n"
    assert written.getvalue().endswith(shown.encode(encoding, "backslashreplace"))


class Pieces(io.StringIO):
    def __init__(self):
        super().__init__()
        self.pieces = []

    def write(self, text):
        self.pieces.append(text)
        return len(text)


def test_a_line_is_written_with_its_end():
    """Where Python does not buffer, as in most containers, others might write between them."""
    stream = Pieces()

    tell("one", stream)

    assert [piece for piece in stream.pieces if piece] == ["one\n"]


def test_the_exit_code_is_that_of_the_answer_whoever_reads_it(monkeypatch):
    with proxy(200, body=json.dumps(STATUS).encode()) as place, unread() as output:
        monkeypatch.setattr("sys.stdout", output)
        assert main(["status", "--servers", place]) == 1
    with unread() as output:
        monkeypatch.setattr("sys.stderr", output)
        assert main(["get", ""]) == 2


def test_work_that_was_wanted_is_done_though_nobody_reads_about_it(monkeypatch):
    with unread() as output:
        monkeypatch.setattr("sys.stderr", output)
        confirm(Namespace(yes=True), "It replaces everything.", "Replace it?")


def test_an_output_that_goes_on_ends_with_its_reader(monkeypatch):
    event = {"index": 3, "whole": True, "puts": [], "deletes": [], "more": False}
    event["puts"] = [{"key": "x", "revision": 3, "value": "1"}]
    with proxy(200, body=f"data: {json.dumps(event)}\n\n".encode()) as place, unread() as output:
        monkeypatch.setattr("sys.stdout", output)
        assert main(["watch", "--servers", place]) == 0


def test_a_state_that_broke_off_deletes_nothing(capsys):
    """Another member knows what has happened since the latest whole event, and tells that alone."""

    def event(index, key, is_whole, has_more=False):
        puts = [{"key": key, "revision": index, "value": "1"}]
        data = {"index": index, "whole": is_whole, "puts": puts, "deletes": [], "more": has_more}
        return f"{'' if has_more else f'id: {index}'}\ndata: {json.dumps(data)}\n\n".encode()

    answers = [
        (200, event(3, "a", True) + event(4, "b", False) + event(5, "z", False)[:-20]),
        (200, event(9, "a", True, has_more=True)),
        (200, event(9, "c", False)),
    ]
    with Mock(lambda *request: answers.pop(0) if answers else (403, b"{}")).running() as place:
        assert main(["watch", "--servers", place]) == 2
    assert [line.split()[:2] for line in capsys.readouterr().out.splitlines()] == [
        ["put", "a"],
        ["put", "b"],
        ["put", "a"],
        ["put", "c"],
    ]
