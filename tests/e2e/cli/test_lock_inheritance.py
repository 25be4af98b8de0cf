"""A program inherits signals, descriptors and the terminal under ``pyraft lock`` as it does under flock(1)."""

import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.lock_command import has_ended
from tests.support.project import environment
from tests.support.terminals import in_terminal

pytestmark = [
    pytest.mark.skipif(not shutil.which("bash"), reason="bash is not installed"),
]
beside_flock = pytest.mark.parametrize("environ", ["pyraft", "flock"], indirect=True)

SCRIPTS = {
    "ask": "stty -echo </dev/tty; echo Password: >/dev/tty; read x </dev/tty; stty echo </dev/tty; echo got-$x",
    "page": "read line; stty echo </dev/tty; echo more-$line; read key </dev/tty; echo key-$key",
    "nap": "[ -t 1 ] && stty echo; exec cat <(echo napping) <(exec sleep 100)",
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        yield server


@pytest.fixture
def environ(request, server, tmp_path):
    """Return an environment with ``SCRIPTS`` and the command ``locked PROGRAM``."""
    locked = f'exec "{sys.executable}" -m pyraft lock "$0" -- "$@"'
    if getattr(request, "param", None) == "flock":
        if not shutil.which("flock"):
            pytest.skip("flock is not installed")
        locked = 'exec flock "$0.lock" "$@"'
    for name, script in {**SCRIPTS, "locked": locked}.items():
        (tmp_path / name).write_text(f"#!/usr/bin/env bash\n{script}\n")
        (tmp_path / name).chmod(0o755)
    path = f"{tmp_path}:{os.environ['PATH']}"
    return environment(PYRAFT_SERVERS=server.clients, PATH=path, PS1="status-$?>", HISTFILE="")


@pytest.fixture
def enter(environ):
    """Yield a function that types into an interactive shell, and waits for output that matches a pattern."""
    with in_terminal([shutil.which("bash"), "--norc", "--noediting", "-i"], environ) as (_, terminal):
        unread = ""

        def enter(keys, pattern):
            nonlocal unread
            os.write(terminal, keys.encode())
            while not (match := re.search(pattern, unread)):
                assert select.select([terminal], [], [], WAIT_TIMEOUT)[0], unread
                unread += os.read(terminal, 1 << 16).decode()
            unread = unread[match.end() :]
            return match

        enter("", "status-0>")
        yield enter


@beside_flock
def test_ignored_signals_stay_ignored(environ):
    signals = "for name in HUP INT QUIT TERM; do kill -s $name -- 0 -$0; done"
    program = f"{signals}; sleep 100 >&- 2>&- & echo $!; exit 7"
    command = ["bash", "-c", f"trap '' HUP INT QUIT TERM CHLD; exec locked bash -c '{program}' $$"]
    done = subprocess.run(
        command, env=environ, capture_output=True, start_new_session=True, timeout=WAIT_TIMEOUT
    )
    assert (done.returncode, done.stderr) == (7, b"")
    assert not has_ended(done.stdout)  # An ignored signal is no interruption, so the daemon may stay.
    os.kill(int(done.stdout), signal.SIGKILL)


def test_program_inherits_exactly_the_callers_descriptors(environ):
    program = "sh -c 'ls /dev/fd; cat $0 >&7' <(echo substituted) 7>&1"
    direct, locked = (
        subprocess.check_output(["bash", "-c", line], env=environ, timeout=WAIT_TIMEOUT)
        for line in (program, f"locked {program}")
    )
    assert locked == direct


@beside_flock
@pytest.mark.parametrize(
    "line", ["locked ask </dev/null", 'echo | locked sh -c "trap : TTIN TTOU; sleep 0.1; ask" | cat']
)
def test_program_can_prompt_and_the_calling_script_can_prompt_afterward(enter, line):
    enter(f"sh -c '{line}; ask'\n", "Password:")
    enter("one\n", r"got-one\s+Password:")
    enter("two\n", r"got-two\s+status-0>")


@beside_flock
def test_ctrl_c_ends_a_prompt(enter):
    enter("locked ask </dev/null\n", "Password:")
    enter("\x03", "status-130>")


@beside_flock
@pytest.mark.parametrize("line", ["locked nap", "locked nap | cat"])
def test_ctrl_c_stops_the_calling_script(enter, server, tmp_path, line):
    enter(f"bash -c '{line}; true'\n", "napping")
    assert enter("\x03", r"status-(\d+)>")[1] == "130"
    assert not server.fsm.fsm.holders(str(tmp_path / "locked"))


@pytest.mark.parametrize("program", ["exit 130", "kill -INT $$", "stty echo; kill -INT 0"])
def test_status_130_without_ctrl_c_is_an_ordinary_exit(environ, tmp_path, program):
    with in_terminal([str(tmp_path / "locked"), "sh", "-c", program], environ) as (process, _):
        assert process.wait(WAIT_TIMEOUT) == 130


def test_script_continues_if_the_program_handles_ctrl_c(enter):
    enter("""bash -c 'locked sh -c "trap \\"exit 130\\" INT; nap"; echo next-$?'\n""", "napping")
    enter("\x03", r"next-130\s+status-0>")


@pytest.mark.parametrize("send", [None, os.kill, os.killpg], ids=["typed", "process", "group"])
def test_other_command_dies_only_of_a_typed_sigint(send):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(WAIT_TIMEOUT)
        environ = environment(PYRAFT_SERVERS=f"127.0.0.1:{silent.getsockname()[1]}")
        command = [sys.executable, "-m", "pyraft", "get", "key", "--timeout", "60"]
        with in_terminal(command, environ) as (process, terminal), silent.accept()[0]:
            if send is None:
                os.write(terminal, b"\x03")
            else:
                send(process.pid, signal.SIGINT)
            assert process.wait(WAIT_TIMEOUT) == (130 if send else -signal.SIGINT)


def test_import_reports_ctrl_c_and_stops_the_calling_script(enter, tmp_path):
    os.mkfifo(keys := tmp_path / "keys")  # The writer starts only once the command has opened it.
    enter(f"bash -c 'nap 3>{keys} >&2 | {sys.executable} -m pyraft import {keys}; true'\n", "napping")
    assert enter("\x03", r"(?s)interrupted.*status-(\d+)>")[1] == "130"


@beside_flock
def test_pager_keeps_the_terminal(enter):
    enter("sh -c 'locked yes | page'\n", "more-y")
    enter("q\n", "(?s)key-q.*status-0>")


@beside_flock
@pytest.mark.parametrize("line", ["{}", 'exec sh -c "{}"'], ids=["job control", "no job control"])
def test_pager_gets_the_terminal_back_after_a_prompt(enter, line):
    enter(line.format("locked sh -c 'ask; yes' | page") + "\n", "Password:")
    enter("one\n", "more-got-one")
    enter("q\n", "key-q")


def test_ctrl_z_does_not_suspend_a_pipeline(enter):
    enter("locked sh -c 'sleep 0.1; yes' | page\n", "more-y")
    enter("\x1a", "not suspending")
    enter("q\n", "(?s)key-q.*status-0>")


def test_background_job_leaves_the_terminal_to_the_shell(enter):
    enter("locked ask &\n", "waiting for the terminal")
    enter("echo sum-$((1 + 1))\n", "sum-2")
    enter("fg\n", "Password:")
    enter("one\n", r"got-one\s+status-0>")


@pytest.mark.parametrize("line", ["kill %1", "exit"])
def test_program_that_waits_for_the_terminal_can_end(enter, line):
    pid = enter("locked sh -c 'echo pid-$$; stty echo' &\n", r"(?s)pid-(\d+).*waiting for the terminal")[1]
    enter(f"{line}\n", "")
    eventually(lambda: has_ended(pid), "the program ends")


def test_supervisor_does_not_block_on_a_full_stderr(enter):
    program = "yes >&2 & sleep 0.2; kill -TSTP $$; echo pid-$$ >/dev/tty; wait"
    pid = enter(f"locked sh -c '{program}' 2>&1 | sleep 100 &\n", r"pid-(\d+)\s")[1]
    enter("kill -KILL $(jobs -p)\n", "")
    eventually(lambda: has_ended(pid), "the program is killed")
    enter("kill %1; wait; echo done-$?\n", "done-0")
