"""Measure the CPU time of the most frequent commands: ``python -m benchmarks.cli_start [OTHER_PYRAFT ...]``."""

import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from pyraft.server import Server

COMMANDS = ("put key value", "get key", "status")


def cpu_seconds(command: Sequence[str], environment: dict[str, str]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def run(home: Path, address: str, others: Sequence[str], rounds: int) -> None:
    """Print the median for each command and program. The programs take turns, so that load affects them alike."""
    programs = [str(Path(sys.executable).with_name("pyraft")), *others]
    with Server(
        home / "n1", id="n1", address=address, bootstrap={"n1": address}, clients="127.0.0.1:0"
    ) as server:
        # An installed package has its bytecode, which the first round writes.
        environment = os.environ | {
            "PYRAFT_SERVERS": server.clients,
            "PYTHONDONTWRITEBYTECODE": "",
            "PYTHONPYCACHEPREFIX": str(home / "bytecode"),
        }
        for command in COMMANDS:
            samples = [
                [cpu_seconds([program, *command.split()], environment) for program in programs]
                for _ in range(1 + rounds)
            ]
            for program, seconds in zip(programs, zip(*samples[1:], strict=True), strict=True):
                print(f"{command:14} {1000 * median(seconds):4.0f} ms  {program}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        run(Path(directory), "127.0.0.1:7472", sys.argv[1:], rounds=20)
