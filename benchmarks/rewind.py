"""Measure ``pyraft rewind`` beside ``pyraft check --fsm``, and the rebuild of a member from a long log."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import BinaryIO

from pyraft import Config, Log, Raft, VersionedFSM

from .members import free_addresses


class Counter(VersionedFSM):
    """A state machine that costs almost nothing, so that the figures show the cost of the log."""

    value = 0

    def apply(self, log: Log) -> int:
        self.value += 1
        return self.value

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, source: BinaryIO) -> None:
        self.value = int(source.read())


def member(root: str, id: str, members: dict[str, str], trailing_logs: int) -> Raft[Counter]:
    config = Config(trailing_logs=trailing_logs, snapshot_threshold=1 << 40, snapshot_bytes=1 << 40)
    return Raft.open(
        f"{root}/{id}", id=id, address=members[id], fsm=Counter(), bootstrap=members, config=config
    )


def fill(raft: Raft[Counter], count: int) -> None:
    for start in range(0, count, 1000):
        for future in [raft.apply(bytes(128), 60, forward=True) for _ in range(min(1000, count - start))]:
            future.result()


def fill_and_die(root: str, count: int) -> None:
    with member(root, "n1", {"n1": free_addresses(1)[0]}, count) as raft:
        fill(raft, count)
        os.kill(os.getpid(), signal.SIGKILL)


def run(*arguments: str) -> tuple[float, float]:
    """Return the seconds of a command, and its peak memory in MiB without the files that it maps."""
    command = [sys.executable, "-m", "pyraft", *arguments, "--fsm", "benchmarks.rewind:Counter"]
    started, peak = time.monotonic(), 0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            fields = Path(f"/proc/{process.pid}/status").read_text().partition("RssAnon:")[2].split()
            peak = max(peak, int(fields[0]) if fields else 0)
            time.sleep(0.02)
    if process.returncode:
        sys.exit(f"pyraft {arguments[0]} exited with {process.returncode}")
    return time.monotonic() - started, peak / 1024


def compare(root: str, count: int, rounds: int) -> None:
    writer = get_context("spawn").Process(target=fill_and_die, args=(root, count))
    writer.start()
    writer.join()
    pairs = [
        (
            run("check", f"{root}/n1"),
            run("rewind", f"{root}/n1", f"{root}/{number}", "--before", str(count + 2)),
        )
        for number in range(rounds)
    ]
    for name, results in zip(("check --fsm", "rewind"), zip(*pairs, strict=True), strict=True):
        seconds, memory = map(median, zip(*results, strict=True))
        print(f"{name}: {seconds:.1f} s, {memory:.0f} MiB")


def rebuild(root: str, count: int) -> None:
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
    for number, retained in enumerate((2 * count, count)):
        with ExitStack() as stack:
            rafts = {id: stack.enter_context(member(root, id, members, retained)) for id in members}
            leader = rafts[rafts["n1"].wait_for_leader(60).id]
            fill(leader, 1 if number else count)
            for raft in rafts.values():
                raft.read_index(600).result()
                raft.snapshot().result()
            id = next(id for id, raft in rafts.items() if raft is not leader)
            rafts[id].shutdown().result()
            size = sum(file.stat().st_blocks for file in Path(root, id).rglob("*")) / 2048
            shutil.rmtree(f"{root}/{id}")
            started = time.monotonic()
            stack.enter_context(member(root, id, members, retained)).read_index(600).result()
            first, seconds = leader.status().first_index, time.monotonic() - started
            print(
                f"trailing_logs={retained}, log from entry {first}: {size:.0f} MiB, rebuilt in {seconds:.1f} s"
            )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--commands", type=int, default=200_000, help="the length of the log")
    parser.add_argument("--rounds", type=int, default=3, help="how often the two commands alternate")
    parser.add_argument("--rebuild", action="store_true", help="measure the rebuild of a member instead")
    options = parser.parse_args()
    with TemporaryDirectory() as root:
        if options.rebuild:
            rebuild(root, options.commands)
        else:
            compare(root, options.commands, options.rounds)


if __name__ == "__main__":
    main()
