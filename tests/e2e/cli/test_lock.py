"""``pyraft lock NAME -- PROGRAM``."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys

import pytest

from pyraft.cli.main import main
from pyraft.testing import KvFsm
from tests.e2e.cli.test_serve_processes import environment
from tests.support.clusters import PATIENCE, eventually
from tests.support.http_clusters import ask, running
from tests.support.terminals import in_terminal


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        eventually(lambda: server.raft.leader_id, "it leads")
        yield server


def start(server, *arguments):
    command = [sys.executable, "-m", "pyraft", "lock", *arguments]
    environ = environment(PYRAFT_SERVERS=server.clients)
    return subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def run(server, *arguments):
    with start(server, *arguments) as process:
        out, error = process.communicate(timeout=PATIENCE)
        return process.returncode, out, error


def has_ended(pid):
    try:
        os.kill(int(pid), 0)
    except ProcessLookupError:
        return True
    return False


def test_the_program_runs_without_a_shell_and_knows_its_token(server):
    program = "import os, sys; print(os.environ['PYRAFT_TOKEN_OF_LOCK'], sys.argv[1:]); sys.exit(7)"
    code, first, error = run(server, "a 'b'", "--", sys.executable, "-c", program, "$HOME", "--x", "--", "*")
    assert (code, error) == (7, "")
    assert first.partition(" ")[2] == "['$HOME', '--x', '--', '*']\n"
    assert int(first.split()[0]) > 0


def test_a_pipe_ends_with_its_reader_as_in_a_shell(server):
    """Python ignores SIGPIPE, and what it becomes would do so, too: some programs write on for ever."""
    assert run(server, "pipe", "--", "sh", "-c", "yes | head -n 1") == (0, "y\n", "")


def test_bad_input(server):
    assert run(server, "x", "--", "no-such-program")[0] == 127
    for arguments in (["x", "--slots", "0"], [""], ["x", "--wait", "nan"], ["x", "--ttl", "0.01"]):
        assert main(["lock", "--servers", server.clients, *arguments, "--", "true"]) == 2
    with pytest.raises(SystemExit):
        main(["lock", "x"])


def test_a_state_machine_of_ones_own_has_no_locks(tmp_path, capsys):
    with running(tmp_path, size=1, fsm=KvFsm()) as (server,):
        for arguments in (["lock", "x", "--", "true"], ["get", "x"], ["list"], ["watch"]):
            assert main([arguments[0], "--servers", server.clients, *arguments[1:]]) == 2
            assert "runs a custom state machine" in capsys.readouterr().err


def test_the_program_ends_with_the_lock_and_the_lock_with_the_program(server):
    sleeper = "import os, time; print(os.getpid(), flush=True); time.sleep(100)"
    with start(server, "b", "--note", "one", "--", sys.executable, "-c", sleeper) as first:
        pid = first.stdout.readline()
        assert [holder.note for holder in server.fsm.fsm.holders("b")] == [b"one"]
        assert main(["lock", "--servers", server.clients, "b", "--wait", "0", "--", "true"]) == 1
        session = min(server.fsm.open)
        assert ask(server, "DELETE", f"/v1/sessions/{session}").status == 204
        assert first.wait(PATIENCE) == 4
        assert has_ended(pid)
    with start(server, "b", "--", sys.executable, "-c", sleeper) as second:
        pid = second.stdout.readline()
        second.send_signal(signal.SIGTERM)
        assert second.wait(PATIENCE) == 128 + signal.SIGTERM
        assert has_ended(pid)
    assert not server.fsm.fsm.holders("b")
    with start(server, "b", "--ttl", "1", "--", sys.executable, "-c", sleeper) as third:
        pid = third.stdout.readline()
        third.kill()
        third.wait(PATIENCE)
        eventually(lambda: has_ended(pid), "the program dies with who has the lock")
    assert main(["lock", "--servers", server.clients, "b", "--", "true"]) == 0


def test_a_program_that_ends_before_we_hear_that_its_lock_was_lost_has_lost_it_all_the_same(server):
    sleeper = "import os, time; print(os.getpid(), flush=True); time.sleep(100)"
    with start(server, "d", "--ttl", "60", "--", sys.executable, "-c", sleeper) as process:
        pid = process.stdout.readline()
        session = max(server.fsm.open)
        assert ask(server, "DELETE", f"/v1/sessions/{session}").status == 204
        os.kill(int(pid), signal.SIGTERM)
        assert process.wait(PATIENCE) == 4


def test_ctrl_c_while_the_program_is_being_started_ends_it_before_the_lock_goes(server, monkeypatch):
    started, popen = [], subprocess.Popen

    def interrupted(*arguments, **options):
        started.append(popen(*arguments, **options))
        signal.raise_signal(signal.SIGINT)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", interrupted)
    sleeper = [sys.executable, "-c", "import time; time.sleep(100)"]
    assert main(["lock", "--servers", server.clients, "c", "--", *sleeper]) == 128 + signal.SIGINT
    assert started[0].poll() is not None


@pytest.mark.skipif(not hasattr(os, "waitid"), reason="nobody can tell it from a program that runs")
def test_ctrl_z_leaves_neither_terminal_nor_lock_to_a_program_that_stands_still(server):
    program = "print('begun', flush=True); print(input()[::-1], flush=True)"
    command = [sys.executable, "-m", "pyraft", "lock", "z", "--", sys.executable, "-c", program]
    printed = b""
    with in_terminal(command, environment(PYRAFT_SERVERS=server.clients)) as (_, terminal):
        for typed, answer in (
            (b"", b"begun"),
            (b"\x1a", b"resuming the suspended program"),
            (b"again\n", b"niaga"),
        ):
            os.write(terminal, typed)
            while answer not in printed:
                assert select.select([terminal], [], [], PATIENCE)[0], printed
                try:
                    printed += os.read(terminal, 1 << 16)
                except OSError:
                    pytest.fail(f"it has ended: {printed}")
