"""Pages for operators, lived through: servers run, end and come back, and commands print what stands there."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from pyraft.cli import main, serve
from pyraft.cli.main import make_parser
from tests.e2e.docs.test_docs import blocks_of
from tests.support.clusters import PATIENCE, eventually
from tests.support.ports import free_ports

PROJECT = Path(__file__).parents[3]
PAGES = {
    "backup-and-restore.md": {},
    "change-membership.md": {
        "pyraft members remove n2": ["n1"],
        "pyraft get colour --servers 127.0.0.1:7103": ["n2", "n3"],
    },
    "recover-from-quorum-loss.md": {
        "pyraft backup survivor.backup --max-age inf": ["n2", "n3"],
        "pyraft check data/n1": ["n1"],
    },
    "replace-a-disk.md": {"pyraft check data/n3": ["n3"], "pyraft members remove n3": ["n3"]},
    "upgrade.md": {},
}
"""For each page of docs/operations/, the servers to stop before a command."""
CRASHES = ("recover-from-quorum-loss.md", "replace-a-disk.md")
"""Pages whose servers run as processes, so that they can be killed."""


class Night:
    def __init__(self, folder, ends):
        self.ends = ends
        places = [f"127.0.0.1:{first + number}" for first in (7100, 7000) for number in range(7)]
        self.ports = dict(zip(places, (f"127.0.0.1:{port}" for port in free_ports(14)), strict=True))
        self.folder = folder
        self.servers = {}

    def here(self, text):
        """The page's text, with the ports of this test."""
        return re.sub(r"127\.0\.0\.1:7[01]0\d", lambda found: self.ports[found[0]], text)

    def start(self, lines):
        logs = []
        for line in lines:
            words = shlex.split(self.here(line))
            id = words[words.index("--id") + 1]
            if id in self.servers:
                self.end(id)
            logs.append(self.folder / f"{id}.log")
            with logs[-1].open("wb") as output:
                command = [sys.executable, "-m", "pyraft", *words[1:]]
                environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
                self.servers[id] = subprocess.Popen(command, stdout=output, stderr=output, env=environment)
        eventually(lambda: all(b"serves clients" in log.read_bytes() for log in logs), "they have started")

    def end(self, id):
        self.servers[id].kill()
        self.servers.pop(id).wait(PATIENCE)

    def run(self, command, printed, capsys):
        for id in self.ends.get(command, []):
            self.end(id)
        name, *arguments = shlex.split(self.here(command))
        if name == "curl":
            done = subprocess.run([name, *arguments], capture_output=True, text=True, timeout=2 * PATIENCE)
            assert (done.returncode, done.stdout) == (0, printed), done.stderr
            return
        assert name == "pyraft"
        code = main(arguments)
        said = capsys.readouterr()
        expected = re.escape(self.here(printed).strip()).replace(r"\.\.\.", ".*")
        assert code == 0, f"{command}\n{said}"
        assert re.fullmatch(expected, (said.err + said.out).strip(), re.DOTALL), f"{command}\n{said}"


class Day(Night):
    """Nobody is killed on it, so its servers can do without processes: those take seconds to start."""

    def start(self, lines):
        for line in lines:
            options = make_parser().parse_args(shlex.split(self.here(line))[1:])
            if options.id in self.servers:
                self.end(options.id)
            server = self.servers[options.id] = serve._open(options)
            server.start()

    def end(self, id):
        self.servers.pop(id).stop()


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_every_command_of_the_page_does_what_it_says(page, tmp_path, monkeypatch, capsys):
    if shutil.which("curl") is None:
        pytest.skip("needs curl")
    night = (Night if page in CRASHES else Day)(tmp_path, PAGES[page])
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYRAFT_SERVERS", ",".join(list(night.ports.values())[:6]))
    try:
        for block in blocks_of((PROJECT / "docs" / "operations" / page).read_text(encoding="utf-8"), page):
            if block.language == "sh":
                night.start(block.code.splitlines())
            elif block.language == "console":
                for part in re.split(r"^\$ ", block.code, flags=re.MULTILINE)[1:]:
                    command, _, printed = part.partition("\n")
                    night.run(command, printed, capsys)
    finally:
        for id in list(night.servers):
            night.end(id)
