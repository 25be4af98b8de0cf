"""Tests for ``pyraft status`` in a terminal."""

import json
import os
import pty
import termios
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, redirect_stderr, redirect_stdout, suppress

import pytest

from pyraft.cli import main
from pyraft.cli.main import STATUS_COLUMNS
from pyraft.cli.output import print_table, print_wrapped, terminal_width
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.ports import free_addresses

HOSTS = [f"pyraft-{number}.pyraft.production.svc.cluster.example" for number in range(3)]
PASSED = "strict check: passed (every member is up, has caught up and reports no problem)"


def on_terminal(width, function):
    """Return the result of ``function``, and the lines that it prints on a terminal of ``width`` columns."""
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, width))

    def read():
        data = b""
        with suppress(OSError):  # Linux reports a closed terminal as EIO.
            while piece := os.read(ours, 4096):
                data += piece
        os.close(ours)
        return data.decode().splitlines()

    with ThreadPoolExecutor() as pool:
        lines = pool.submit(read)
        with open(theirs, "w", encoding="utf-8") as stream, redirect_stdout(stream), redirect_stderr(stream):
            result = function()
        return result, lines.result(WAIT_TIMEOUT)


@pytest.fixture
def cluster(tmp_path):
    members = dict(zip(HOSTS, free_addresses(3), strict=True))
    options = {"clients": "127.0.0.1:0", "bootstrap": members, "config": config()}
    with ExitStack() as stack:
        yield [
            stack.enter_context(Server(tmp_path / id, id=id, address=address, **options))
            for id, address in members.items()
        ]


def wait_for_status(server, *flags, code=0, shows="", width=100):
    """Repeat the command until it exits with ``code`` and prints ``shows``, and return its lines."""

    def attempt():
        result, lines = on_terminal(width, lambda: main(["status", "--servers", server.clients, *flags]))
        return result == code and shows in "\n".join(lines) and lines

    return eventually(attempt, f"status exits with {code} and shows {shows!r}")


def columns(lines):
    return [name for line in lines if line.startswith("ID ") for name in line.split()[1:]]


def test_a_terminal_shows_every_column_and_the_verdict(cluster):
    for flags in ([], ["--strict"]):
        lines = wait_for_status(cluster[0], *flags, shows=PASSED)
        assert max(map(len, lines)) <= 100
        assert ["ID", *columns(lines)] == [name for name in STATUS_COLUMNS if name != "CODE"]
        assert lines[-1] == PASSED


def test_a_stopped_member_fails_the_verdict_but_only_strict_changes_the_exit_code(cluster):
    wait_for_status(cluster[0], shows=PASSED)
    cluster[2].stop()

    plain = wait_for_status(cluster[0], shows="strict check: failed (add --strict")
    strict = wait_for_status(cluster[0], "--strict", code=1, shows=f"pyraft: not ready: {HOSTS[2]}")

    assert max(map(len, plain + strict)) <= 100
    assert strict[-1] == "strict check: failed"


def test_scripts_get_one_table_or_json_and_no_verdict(cluster, capsys):
    as_json = wait_for_status(cluster[0], "--strict", "--json")
    assert json.loads(as_json[0])["not_ready"] == []
    sizeless = wait_for_status(cluster[0], width=0)
    main(["status", "--strict", "--servers", cluster[0].clients])
    piped = capsys.readouterr().out.splitlines()

    assert piped[0].split() == sizeless[0].split() == [name for name in STATUS_COLUMNS if name != "CODE"]
    assert "strict check" not in "".join(as_json + sizeless + piped)


@pytest.mark.parametrize(("width", "tables"), [(104, 1), (103, 2), (20, 2)])
def test_long_addresses_move_to_another_table_and_are_never_cut(width, tables):
    row = ["n1", f"{'a' * 44}:7100", f"{'b' * 44}:7000"]

    _, lines = on_terminal(width, lambda: print_table(["ID", "CLIENTS", "MEMBERS"], [row], terminal_width()))

    assert len(lines) == 3 * tables - 1
    assert [cell for line in lines if line.startswith("n1") for cell in line.split()[1:]] == row[1:]


def test_text_is_wrapped_only_on_the_stream_that_is_a_terminal(tmp_path):
    text = "failed to reach db-1.example"
    with (tmp_path / "log").open("w") as log:
        _, lines = on_terminal(20, lambda: (print_wrapped(text), print_wrapped(text, log)))

    assert lines == ["failed to reach", "  db-1.example"]
    assert (tmp_path / "log").read_text() == f"{text}\n"
