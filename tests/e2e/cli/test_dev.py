"""Tests for ``pyraft dev``, including every command of docs/how-to/keys-locks-and-queues.md."""

import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from pyraft import Config, Configuration, bootstrap_cluster
from pyraft.cli import main
from pyraft.cli.dev import check_existing_cluster
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.markdown import blocks_of
from tests.support.ports import free_ports
from tests.support.project import PROJECT


@contextmanager
def dev(folder):
    """Run ``pyraft dev`` on free ports, and yield its first client port and its output file."""
    clients, _, _, members, *_ = free_ports(6)
    command = [
        sys.executable,
        "-m",
        "pyraft",
        "dev",
        "kept",
        "--clients-port",
        str(clients),
        "--members-port",
        str(members),
    ]
    output = folder / "output"
    with output.open("wb") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, cwd=folder, env=environment(clients))
    try:
        eventually(
            lambda: b"Ctrl-C" in output.read_bytes() or process.poll() is not None, "the cluster has started"
        )
        assert process.poll() is None, output.read_text()
        yield clients, output
    finally:
        process.send_signal(signal.SIGINT)
        assert process.wait(WAIT_TIMEOUT) == 0


def environment(clients):
    project = str(PROJECT)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    servers = ",".join(f"127.0.0.1:{clients + number}" for number in range(3))
    return {**os.environ, "PATH": path, "PYTHONPATH": project, "PYRAFT_SERVERS": servers}


def commands(page):
    """Yield each command in the page's console blocks with its expected output."""
    for block in blocks_of((PROJECT / "docs" / page).read_text(encoding="utf-8"), page):
        if block.language == "console":
            for part in re.split(r"^\$ ", block.code, flags=re.MULTILINE)[1:]:
                command, _, printed = part.partition("\n")
                yield command, printed


REVISION = re.compile(r"""(--expect |"revision": |"index": |'colour': |"colour": )(\d+)""")


def shifted(text, by):
    """Add ``by`` to each revision in ``text``, since the first election may append extra entries."""
    return REVISION.sub(lambda found: f"{found[1]}{int(found[2]) + by}", text)


def server_pids(output):
    return {int(pid) for pid in re.findall(r"pid (\d+)$", output.read_text(), re.MULTILINE)}


def is_running(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.nightly
def test_failed_start_is_reported_despite_the_log_of_an_earlier_run(tmp_path):
    clients, members = free_ports(2)
    (tmp_path / "n1").write_text("no directory")
    (tmp_path / "n1.log").write_text(f"n1 serves clients at 127.0.0.1:{clients}, members at ...\n")
    ports = ["--clients-port", str(clients), "--members-port", str(members)]
    command = [sys.executable, "-m", "pyraft", "dev", str(tmp_path), "--servers", "1", *ports]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=WAIT_TIMEOUT, env=environment(clients)
    )
    assert (done.returncode, done.stdout) == (1, "")
    assert "n1 did not start" in done.stderr


@pytest.mark.nightly
def test_documented_commands_print_the_documented_output_and_servers_exit(tmp_path):
    with dev(tmp_path) as (clients, output):
        shift = 0
        for number, (command, printed) in enumerate(commands("how-to/keys-locks-and-queues.md")):
            if number == 1:
                with urlopen(f"http://127.0.0.1:{clients}/v1/keys/colour") as response:
                    shift = int(response.headers["etag"].strip('"')) - 3
            command, printed = shifted(command, shift), shifted(printed, shift)
            typed = re.sub(
                r"127\.0\.0\.1:710(\d)", lambda found: f"127.0.0.1:{clients + int(found[1])}", command
            )
            typed = typed.replace("curl ", "curl -sS ")
            done = subprocess.run(
                ["bash", "-c", typed],
                capture_output=True,
                text=True,
                timeout=WAIT_TIMEOUT,
                env=environment(clients),
            )
            expected = re.escape(printed.strip()).replace(r"\.\.\.", ".*")
            assert re.fullmatch(expected, done.stdout.strip(), re.DOTALL), (
                f"{command}\n{done.stdout}{done.stderr}"
            )
        pids = server_pids(output)
        assert len(pids) == 3
        assert "was killed by signal 9" in output.read_text()
        # The command for restarting the server.
        assert f"  pyraft serve {tmp_path}/kept/n" in output.read_text()
    eventually(lambda: not any(map(is_running, pids)), "all servers have exited")


def create_existing_cluster(home, ports, extra=()):
    """Create the data of an earlier run: three servers on consecutive ports from ``ports``."""
    members = Configuration.of_voters(
        {f"n{number}": f"127.0.0.1:{ports + number - 1}" for number in (1, 2, 3)}
    )
    for id in ("n1", "n2", "n3", *extra):
        with closing(LMDBStore(home / id, server_id=id)) as store:
            if id not in extra:
                parts = (store, store, FileSnapshotStore(home / id), InmemTransport(InmemNetwork(), "x:1"))
                bootstrap_cluster(Config(local_id=id), *parts, members)


@pytest.mark.parametrize("options", [["--members-port", "7010"], ["--servers", "5"], ["--servers", "1"]])
def test_options_that_conflict_with_the_existing_cluster_are_rejected(tmp_path, capsys, monkeypatch, options):
    monkeypatch.setattr("signal.signal", lambda *arguments: None)  # Keep pytest's signal handlers.
    create_existing_cluster(
        tmp_path, 7000, extra=["n4", "n5"]
    )  # n4 and n5 were started but never became members.
    assert main(["dev", str(tmp_path), *options]) == 2
    assert "Start it with --servers 3 --members-port 7000, or specify another" in capsys.readouterr().err


def test_existing_cluster_may_have_lost_a_disk_or_a_member(tmp_path):
    create_existing_cluster(tmp_path, 7000)
    check_existing_cluster(tmp_path, 3, 7000)
    shutil.rmtree(tmp_path / "n2")
    check_existing_cluster(tmp_path, 3, 7000)
    check_existing_cluster(tmp_path, 2, 7000)
    check_existing_cluster(tmp_path / "never", 3, 7000)


def test_second_instance_in_the_same_directory_reports_the_pid_of_the_first(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *arguments: None)
    with closing(LMDBStore(tmp_path / "n1", server_id="n1")):
        assert main(["dev", str(tmp_path)]) == 1
    assert f"in use by process {os.getpid()}" in capsys.readouterr().err
