"""``pyraft dev`` as people use it: every command of the tutorial and the HTTP reference, with its output."""

from __future__ import annotations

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
from pyraft.cli.dev import check_kept
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.e2e.docs.test_docs import blocks_of
from tests.support.clusters import PATIENCE, eventually
from tests.support.ports import free_ports

PROJECT = Path(__file__).parents[3]


@contextmanager
def dev(folder):
    """``pyraft dev`` on ports of its own: where its clients go."""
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
        eventually(lambda: b"Ctrl-C" in output.read_bytes() or process.poll() is not None, "it has started")
        assert process.poll() is None, output.read_text()
        yield clients, output
    finally:
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE) == 0


def environment(clients):
    project = str(PROJECT)
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    servers = ",".join(f"127.0.0.1:{clients + number}" for number in range(3))
    return {**os.environ, "PATH": path, "PYTHONPATH": project, "PYRAFT_SERVERS": servers}


def commands(page):
    """Each command of the page's console blocks, and what it prints."""
    for block in blocks_of((PROJECT / "docs" / page).read_text(encoding="utf-8"), page):
        if block.language == "console":
            for part in re.split(r"^\$ ", block.code, flags=re.MULTILINE)[1:]:
                command, _, printed = part.partition("\n")
                yield command, printed


REVISION = re.compile(r"""(--expect |"revision": |"index": |'colour': |"colour": )(\d+)""")


def shifted(text, by):
    """``text`` for a cluster whose first election took some entries more."""
    return REVISION.sub(lambda found: f"{found[1]}{int(found[2]) + by}", text)


def ids_of(output):
    return {int(pid) for pid in re.findall(r"pid (\d+)$", output.read_text(), re.MULTILINE)}


def is_running(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_a_start_that_fails_is_told_although_an_earlier_one_went_well(tmp_path):
    clients, members = free_ports(2)
    (tmp_path / "n1").write_text("no directory")
    (tmp_path / "n1.log").write_text(f"n1 serves clients at 127.0.0.1:{clients}, members at ...\n")
    ports = ["--clients-port", str(clients), "--members-port", str(members)]
    command = [sys.executable, "-m", "pyraft", "dev", str(tmp_path), "--servers", "1", *ports]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, env=environment(clients))
    assert (done.returncode, done.stdout) == (1, "")
    assert "n1 did not start" in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("page", ["tutorial/2-key-value-store.md", "reference/http.md"])
def test_the_tour_prints_what_the_page_says_and_everybody_ends(tmp_path, page):
    with dev(tmp_path) as (clients, output):
        shift = 0
        for number, (command, printed) in enumerate(commands(page)):
            if number == 1:
                with urlopen(f"http://127.0.0.1:{clients}/v1/keys/colour") as answer:
                    shift = int(answer.headers["etag"].strip('"')) - 3
            command, printed = shifted(command, shift), shifted(printed, shift)
            typed = re.sub(
                r"127\.0\.0\.1:710(\d)", lambda found: f"127.0.0.1:{clients + int(found[1])}", command
            )
            typed = typed.replace("curl ", "curl -sS ")
            done = subprocess.run(
                ["bash", "-c", typed],
                capture_output=True,
                text=True,
                timeout=PATIENCE,
                env=environment(clients),
            )
            expected = re.escape(printed.strip()).replace(r"\.\.\.", ".*")
            assert re.fullmatch(expected, done.stdout.strip(), re.DOTALL), (
                f"{command}\n{done.stdout}{done.stderr}"
            )
        pids = ids_of(output)
        assert len(pids) == 3
        assert "was killed by signal 9" in output.read_text()
        assert f"  pyraft serve {tmp_path}/kept/n" in output.read_text()  # for another terminal
    eventually(lambda: not any(map(is_running, pids)), "all have ended")


def kept_cluster(home, ports, extra=()):
    """What an earlier run has left: three servers, from port ``ports`` on."""
    members = Configuration.of_voters(
        {f"n{number}": f"127.0.0.1:{ports + number - 1}" for number in (1, 2, 3)}
    )
    for id in ("n1", "n2", "n3", *extra):
        with closing(LMDBStore(home / id, server_id=id)) as store:
            if id not in extra:
                parts = (store, store, FileSnapshotStore(home / id), InmemTransport(InmemNetwork(), "x:1"))
                bootstrap_cluster(Config(local_id=id), *parts, members)


@pytest.mark.parametrize("options", [["--members-port", "7010"], ["--servers", "5"], ["--servers", "1"]])
def test_a_kept_cluster_is_started_as_it_was(tmp_path, capsys, monkeypatch, options):
    monkeypatch.setattr("signal.signal", lambda *arguments: None)  # it is this process's
    kept_cluster(tmp_path, 7000, extra=["n4", "n5"])  # those two have waited in vain before
    assert main(["dev", str(tmp_path), *options]) == 2
    assert "Start it with --servers 3 --members-port 7000, or specify another" in capsys.readouterr().err


def test_a_kept_cluster_may_have_lost_a_disk_or_a_member(tmp_path):
    kept_cluster(tmp_path, 7000)
    check_kept(tmp_path, 3, 7000)
    shutil.rmtree(tmp_path / "n2")
    check_kept(tmp_path, 3, 7000)
    check_kept(tmp_path, 2, 7000)
    check_kept(tmp_path / "never", 3, 7000)


def test_a_second_one_in_the_same_directory_names_the_first(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *arguments: None)
    with closing(LMDBStore(tmp_path / "n1", server_id="n1")):
        assert main(["dev", str(tmp_path)]) == 1
    assert f"in use by process {os.getpid()}" in capsys.readouterr().err
