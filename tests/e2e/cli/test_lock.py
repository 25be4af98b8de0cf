"""Tests for ``pyraft lock NAME -- PROGRAM``."""

import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from pyraft.cli.main import main
from pyraft.testing import KvFsm
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http
from tests.support.lock_command import has_ended, start
from tests.support.ports import free_ports
from tests.support.project import environment
from tests.support.terminals import in_terminal

SHORT_TTL = "4"
"""A TTL that a test waits out. The program is stopped once a keepalive is late by about a third of it."""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        yield server


def run(server, *arguments):
    with start(server, *arguments) as process:
        out, error = process.communicate(timeout=WAIT_TIMEOUT)
        return process.returncode, out, error


def test_child_runs_without_a_shell_and_receives_the_fencing_token(server):
    program = "import os, sys; print(os.environ['PYRAFT_FENCING_TOKEN'], sys.argv[1:]); sys.exit(7)"
    code, first, error = run(server, "a 'b'", "--", sys.executable, "-c", program, "$HOME", "--x", "--", "*")
    assert (code, error) == (7, "")
    assert first.partition(" ")[2] == "['$HOME', '--x', '--', '*']\n"
    assert int(first.split()[0]) > 0


def test_child_gets_the_default_sigpipe_handler(server):
    """Python ignores SIGPIPE. A child that inherited this could write to a closed pipe forever."""
    assert run(server, "pipe", "--", "sh", "-c", "yes | head -n 1") == (0, "y\n", "")


def test_invalid_arguments_are_rejected(server):
    assert run(server, "x", "--", "no-such-program")[0] == 127
    for arguments in (["x", "--slots", "0"], [""], ["x", "--wait", "nan"], ["x", "--ttl", "0.01"]):
        assert main(["lock", "--servers", server.clients, *arguments, "--", "true"]) == 2
    with pytest.raises(SystemExit):
        main(["lock", "x"])


def test_wait_exits_with_3_if_the_cluster_is_unavailable(capsys):
    (port,) = free_ports(1)
    options = ["--servers", f"127.0.0.1:{port}", "--timeout", "0.2"]
    assert main(["lock", *options, "x", "--wait", "0", "--", "true"]) == 3
    assert "the cluster is unavailable" in capsys.readouterr().err


def test_store_commands_are_rejected_by_a_custom_state_machine(tmp_path, capsys):
    with running(tmp_path, size=1, fsm=KvFsm()) as (server,):
        for arguments in (["lock", "x", "--", "true"], ["get", "x"], ["list"], ["watch"]):
            assert main([arguments[0], "--servers", server.clients, *arguments[1:]]) == 2
            assert "runs a custom state machine" in capsys.readouterr().err


@pytest.mark.nightly
def test_lock_loss_stops_the_child_and_child_exit_releases_the_lock(server):
    sleeper = "import os, time; print(os.getpid(), flush=True); time.sleep(100)"
    with start(server, "b", "--note", "one", "--", sys.executable, "-c", sleeper) as first:
        pid = first.stdout.readline()
        assert [holder.note for holder in server.fsm.fsm.holders("b")] == [b"one"]
        session = max(server.fsm.open)  # Other tests leave older sessions behind.
        assert main(["lock", "--servers", server.clients, "b", "--wait", "0", "--", "true"]) == 1
        assert send_http(server, "DELETE", f"/v1/sessions/{session}").status == 204
        assert first.wait(WAIT_TIMEOUT) == 4
        assert has_ended(pid)
    with start(server, "b", "--", sys.executable, "-c", sleeper) as second:
        pid = second.stdout.readline()
        second.send_signal(signal.SIGTERM)
        assert second.wait(WAIT_TIMEOUT) == 128 + signal.SIGTERM
        assert has_ended(pid)
    assert not server.fsm.fsm.holders("b")
    with start(server, "b", "--ttl", SHORT_TTL, "--", sys.executable, "-c", sleeper) as third:
        pid = third.stdout.readline()
        third.kill()
        third.wait(WAIT_TIMEOUT)
        eventually(lambda: has_ended(pid), "the child exits when its parent is killed")
    assert main(["lock", "--servers", server.clients, "b", "--", "true"]) == 0


def test_lock_loss_is_reported_even_if_the_child_exits_before_the_notification(server):
    sleeper = "import os, time; print(os.getpid(), flush=True); time.sleep(100)"
    with start(server, "d", "--ttl", "60", "--", sys.executable, "-c", sleeper) as process:
        pid = process.stdout.readline()
        session = max(server.fsm.open)
        assert send_http(server, "DELETE", f"/v1/sessions/{session}").status == 204
        os.kill(int(pid), signal.SIGTERM)
        assert process.wait(WAIT_TIMEOUT) == 4


def test_ctrl_c_during_child_startup_stops_the_child(server, monkeypatch):
    started, popen = [], subprocess.Popen

    def interrupted(*arguments, **options):
        started.append(popen(*arguments, **options))
        signal.raise_signal(signal.SIGINT)
        return started[0]

    monkeypatch.setattr(subprocess, "Popen", interrupted)
    sleeper = ["sleep", "100"]  # Python exits with 1 if SIGINT arrives during its startup.
    assert main(["lock", "--servers", server.clients, "c", "--", *sleeper]) == 128 + signal.SIGINT
    assert started[0].poll() is not None


def test_program_is_killed_if_the_command_is_paused_right_after_starting_it(server, monkeypatch):
    def paused(*arguments, popen=subprocess.Popen, **options):
        supervisor = popen(*arguments, **options)
        assert supervisor.wait(WAIT_TIMEOUT) == 128 + signal.SIGKILL
        return supervisor

    monkeypatch.setattr(subprocess, "Popen", paused)
    assert main(["lock", "--servers", server.clients, "--ttl", SHORT_TTL, "e", "--", "sleep", "100"]) == 4


def test_program_is_not_started_if_the_lock_may_have_expired_since_it_was_granted(server, monkeypatch, capfd):
    monkeypatch.setattr("pyraft.client.Hold.remaining", 0.0)
    # A real program could be killed before it leaves a trace, but the attempt to run a missing one is reported.
    assert main(["lock", "--servers", server.clients, "f", "--", "/missing"]) == 4
    error = capfd.readouterr().err
    assert "command not found" not in error
    assert "did not start '/missing'" in error


def test_ctrl_z_resumes_the_child_so_it_does_not_block_the_terminal_and_lock(server):
    # The first read returns once the program is in the foreground, where Ctrl-Z reaches it.
    program = "input(); print('begun', flush=True); print(input()[::-1], flush=True)"
    command = [sys.executable, "-m", "pyraft", "lock", "z", "--", sys.executable, "-c", program]
    printed = b""
    with in_terminal(command, environment(PYRAFT_SERVERS=server.clients)) as (_, terminal):
        for typed, expected in (
            (b"\n", b"begun"),
            (b"\x1a", b"resuming the suspended program"),
            (b"again\n", b"niaga"),
        ):
            os.write(terminal, typed)
            deadline = time.monotonic() + WAIT_TIMEOUT
            while expected not in printed:
                assert time.monotonic() < deadline, printed
                if not select.select([terminal], [], [], 0.5)[0]:
                    # After handing over the terminal, the supervisor repeats SIGCONT for a while. That can undo
                    # a stop before the supervisor sees it, and then there is nothing to report.
                    if typed == b"\x1a":
                        os.write(terminal, typed)
                    continue
                try:
                    printed += os.read(terminal, 1 << 16)
                except OSError:
                    pytest.fail(f"the process exited: {printed}")


linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux tracks all descendants")


def script(step):
    """Return a shell script that runs the Python code ``step`` as a child process."""
    return ["sh", "-c", '"$0" -c "import os, signal, sys, time\n$1"; echo finished', sys.executable, step]


@linux_only
@pytest.mark.parametrize(
    ("number", "setup"),
    [(signal.SIGKILL, ""), (signal.SIGUSR1, "os.setsid()"), (signal.SIGSTOP, "")],
    ids=["killed", "step in its own session", "paused"],
)
def test_steps_of_a_script_do_not_outlive_the_lock(server, number, setup):
    step = f"{setup}\nprint(os.getpid(), flush=True); time.sleep(100)"
    with start(server, f"steps-{number}", "--ttl", SHORT_TTL, "--", *script(step)) as process:
        pid = process.stdout.readline()
        process.send_signal(number)
        eventually(lambda: has_ended(pid), "the step is killed")
        process.send_signal(signal.SIGCONT)
        assert process.wait(WAIT_TIMEOUT) == (4 if number == signal.SIGSTOP else -number)


def children_of(pid):
    return [int(each) for each in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@linux_only
def test_step_of_a_script_ends_if_all_processes_of_pyraft_are_killed(server):
    step = """signal.signal(signal.SIGHUP, signal.SIG_IGN)
os.killpg(0, signal.SIGTSTP)  # The supervisor resumes the step once it has finished its own start.
print(os.getppid(), flush=True); time.sleep(100)"""
    with start(server, "all killed", "--", *script(step)) as process:
        shell = int(process.stdout.readline())
        [supervisor] = children_of(process.pid)
        own = [process.pid, supervisor, *({*children_of(supervisor)} - {shell})]
        for number in signal.SIGSTOP, signal.SIGKILL:  # None of them gets to react to the end of another.
            for pid in reversed(own):
                os.kill(pid, number)
        assert process.communicate(timeout=WAIT_TIMEOUT)[0] == ""  # The step would keep the pipe open.


@linux_only
@pytest.mark.parametrize("setup", ["", "os.setsid()"], ids=["same group", "own session"])
def test_lock_is_held_until_a_step_has_finished_handling_sigterm(server, setup):
    step = f"""{setup}
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"terminating\\n"))
signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
print(os.getpid(), os.getppid(), flush=True)
for _ in range(1000): time.sleep(0.1)  # A signal just before a sleep is handled only after it."""
    with start(server, "slow", "--", *script(step)) as process:
        pid, shell = process.stdout.readline().split()
        process.terminate()
        assert process.stdout.readline() == "terminating\n"
        eventually(lambda: has_ended(shell), "the shell exits")
        assert main(["lock", "--servers", server.clients, "slow", "--wait", "0.2", "--", "true"]) == 1
        os.kill(int(pid), signal.SIGUSR1)
        assert process.wait(WAIT_TIMEOUT) == 128 + signal.SIGTERM


def test_daemon_of_a_program_that_finished_keeps_running(server):
    code, pid, _ = run(server, "daemon", "--", "sh", "-c", "sleep 100 >/dev/null 2>&1 & echo $!")
    assert code == 0
    assert not has_ended(pid)
    if sys.platform == "linux":  # A killed process that awaits its parent has no descriptors.
        eventually(lambda: sorted(os.listdir(f"/proc/{int(pid)}/fd")) == ["0", "1", "2"])
    os.kill(int(pid), signal.SIGKILL)


@pytest.mark.nightly
def test_stopped_program_exits_with_4_however_it_ends(tmp_path):
    handlers = ["lambda *_: sys.exit(0)", "lambda *_: sys.exit(7)", "signal.SIG_DFL", "signal.SIG_IGN"]
    step = (
        "import os, signal, sys, time; signal.signal(15, {}); print(os.getpid(), flush=True); time.sleep(100)"
    )
    with running(tmp_path, size=1) as (server,):
        options = ["job", "--slots", "4", "--ttl", SHORT_TTL, "--timeout", "2", "--", sys.executable, "-c"]
        processes = [start(server, *options, step.format(handler)) for handler in handlers]
        pids = [process.stdout.readline() for process in processes]
    for process, pid in zip(processes, pids, strict=True):
        with process:
            assert process.wait(WAIT_TIMEOUT) == 4
            assert has_ended(pid)


def test_missing_program_exits_with_127_even_if_a_path_entry_is_unusable(server, tmp_path, monkeypatch):
    (tmp_path / "unreadable").mkdir(mode=0)
    (tmp_path / "loop").symlink_to("loop")  # Unlike a missing permission, this stops root too.
    (tmp_path / "not-executable").touch()
    monkeypatch.setenv("PATH", f"{tmp_path}/unreadable:{tmp_path}/loop:{tmp_path}")
    for program, code in ("no-such-program", 127), ("not-executable", 126):
        assert main(["lock", "--servers", server.clients, "path", "--", program]) == code


def test_ctrl_c_that_a_script_traps_does_not_release_the_lock_before_its_step_ends(server):
    """The terminal signals the script directly, and its exit code does not show that it was interrupted."""
    program = "trap 'exit 1' INT; read line; sleep 100 & echo step $! started; wait"
    command = [sys.executable, "-m", "pyraft", "lock", "trapped", "--", "sh", "-c", program]
    printed = b""
    with in_terminal(command, environment(PYRAFT_SERVERS=server.clients)) as (_, terminal):
        os.write(terminal, b"\n")
        while b"started" not in printed:
            assert select.select([terminal], [], [], WAIT_TIMEOUT)[0], printed
            printed += os.read(terminal, 1 << 16)
        os.write(terminal, b"\x03")
        eventually(lambda: not server.fsm.fsm.holders("trapped"), "the lock is released")
        assert has_ended(printed.split()[-2])
