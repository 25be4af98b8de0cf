"""Workloads in which client processes are also killed and paused, and then resume their work."""

import json
import random
import signal
import subprocess
import sys
import time
import urllib.request
from abc import abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pyraft import Client, OutcomeUnknownError
from tests.e2e.workloads.checkers import Held, Taken, check_queue, check_transfers, check_watch, drain_timeout
from tests.e2e.workloads.killable_client import TTL
from tests.e2e.workloads.kinds import Workload
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.project import environment


class CrashingWorkload(Workload):
    """A workload with two ``killable_client.py`` processes and one in-process client that is never killed."""

    workers = 3
    kind: str

    def work(self, number: int, rng: random.Random, keep_running: Callable[[], bool]) -> None:
        if number == 0:
            super().work(number, rng, keep_running)
            return
        incarnation = 0
        while keep_running():
            incarnation += 1
            self._run_once(number, incarnation, rng, keep_running)

    def _run_once(
        self, number: int, incarnation: int, rng: random.Random, keep_running: Callable[[], bool]
    ) -> None:
        """Start a client process, possibly pause it for a while, and then kill it."""
        journal, stderr_path = self.journal(number), self.folder / f"{self.kind}-{number}.txt"
        command = [
            "-m",
            "tests.e2e.workloads.killable_client",
            self.kind,
            self.servers,
            str(journal),
            f"{number}.{incarnation}",
        ]
        with stderr_path.open("ab") as output:
            process = subprocess.Popen([sys.executable, *command], env=environment(), stderr=output)
        try:
            self._let_run(process, journal, rng.expovariate(0.25), keep_running)
            if rng.random() < 0.5:
                process.send_signal(signal.SIGSTOP)
                time.sleep(rng.uniform(0.5, 2.0) * TTL)
                process.send_signal(signal.SIGCONT)
                self._let_run(process, journal, rng.expovariate(0.5), keep_running)
            assert process.poll() is None, (
                f"the client exited unexpectedly: {stderr_path.read_text()[-3000:]}"
            )
        finally:
            process.kill()
            process.wait()

    def _let_run(
        self,
        process: subprocess.Popen[bytes],
        journal: Path,
        seconds: float,
        keep_running: Callable[[], bool],
    ) -> None:
        """Let the process run for ``seconds``, measured from its first new journal record."""
        size = seen = _size(journal)
        end = None
        while keep_running() and process.poll() is None and (end is None or time.monotonic() < end):
            time.sleep(0.05)
            now = _size(journal)
            if now > seen:
                seen = now
                self.done(lambda _: None, None)
            if end is None and now > size:
                end = time.monotonic() + seconds

    def journal(self, number: int) -> Path:
        return self.folder / f"{self.kind}-{number}.journal"

    def lines(self, number: int) -> list[dict[str, Any]]:
        """Return the journal records of worker ``number``, across all of its restarts."""
        journal = self.journal(number)
        return [json.loads(line) for line in journal.read_text().splitlines()] if journal.exists() else []

    @abstractmethod
    def check(self) -> None: ...


class Workers(CrashingWorkload):
    """A workload that checks that a queue item is redelivered if its worker dies before completing it."""

    kind = "workers"

    def __init__(self, servers: str, folder: Path) -> None:
        super().__init__(servers, folder)
        self.put: set[bytes] = set()
        self.unknown: set[bytes] = set()

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        item = name.encode()
        try:
            client.queue("mails").put(item).result()
        except OutcomeUnknownError:
            self.unknown.add(item)
            raise
        self.done(self.put.add, item)
        time.sleep(0.3)

    def check(self) -> None:
        with self.client() as client:
            rest: list[Taken] = []
            take, holders, taken = client.queue("mails").take, client.lock("mails").holders, self.taken()
            while (job := take(drain_timeout([*taken, *rest], self.put)).result()) or holders().result():
                if job is not None:
                    now = time.monotonic()
                    job.check()
                    job.done().result()
                    rest.append(Taken(job.item, job.attempt, Held(job.token, now, now), True))
        check_queue([*self.taken(), *rest], self.put, self.unknown)

    def taken(self) -> list[Taken]:
        """Return the last recorded state of each delivery."""
        turns = {line["token"]: line for number in range(1, self.workers) for line in self.lines(number)}
        return [
            Taken(
                line["item"].encode(),
                line["attempt"],
                Held(token, line["since"], line["seen"]),
                line["was_done"],
            )
            for token, line in turns.items()
        ]


class Accounts(CrashingWorkload):
    """A workload that checks that multi-key compare-and-set writes are atomic."""

    kind = "accounts"

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        check_transfers(self.accounts(client), set(), set())
        self.done(lambda _: None, None)
        time.sleep(0.1)

    def accounts(self, client: Client) -> dict[str, list[str]]:
        return {entry.key: entry.value.decode().split() for entry in client.list("accounts/").result()}

    def check(self) -> None:
        outcomes = {line["transfer"]: line["was_done"] for number in (1, 2) for line in self.lines(number)}
        done = {id for id, was_done in outcomes.items() if was_done}
        rejected = {id for id, was_done in outcomes.items() if was_done is False}
        for server in self.servers.split(","):
            with Client(server, timeout=WAIT_TIMEOUT, follow=False) as client:
                check_transfers(self.accounts(client), done, rejected)


class Followers(CrashingWorkload):
    """A workload that checks that watches miss and repeat no changes across crashes and compaction."""

    kind = "followers"

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        both = f"followed/{rng.randrange(30)}"
        pair = [f"{both}/a", f"{both}/b"]
        if rng.random() < 0.2:
            client.write({}, pair).result()
        else:
            client.write(dict.fromkeys(pair, name.encode())).result()
        self.done(lambda _: None, None)
        if rng.random() < 0.05:
            self._compact(rng.choice(self.servers.split(",")))

    def _compact(self, server: str) -> None:
        """Have ``server`` take a snapshot, so that it has no earlier history after its next restart."""
        try:
            urllib.request.urlopen(f"http://{server}/v1/snapshot", b"", timeout=5.0).close()
        except OSError:
            pass  # The server is down, or has just taken a snapshot.

    def check(self) -> None:
        with self.client() as client:
            end = client.put("followed/end", b"").result()
            expected = {
                entry.key: [entry.revision, entry.value.decode()]
                for entry in client.list("followed/").result()
            }
            for number in range(1, self.workers):
                lines = self.lines(number)
                with client.watch("followed/", after=lines[-1]["cursor"] if lines else None) as watch:
                    while not lines or lines[-1]["index"] < end:
                        changes = next(watch)
                        puts = {key: [one.revision, one.value.decode()] for key, one in changes.puts.items()}
                        lines.append(record := {"index": changes.index, "is_whole": changes.is_full})
                        record |= {"puts": puts, "deletes": changes.deletes}
                check_watch(lines, expected)


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


KINDS: dict[str, type[Workload]] = {kind.kind: kind for kind in (Workers, Accounts, Followers)}
