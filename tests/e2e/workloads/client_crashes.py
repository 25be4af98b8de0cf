"""Workloads whose programs die or stand still, beside the servers, and go on where they were."""

from __future__ import annotations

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
from tests.e2e.cli.test_serve_processes import environment
from tests.e2e.workloads.checkers import Held, Taken, check_followed, check_queue, check_transfers
from tests.e2e.workloads.killable_client import TTL
from tests.e2e.workloads.kinds import Workload
from tests.support.clusters import PATIENCE


class Dying(Workload):
    """Two programs of ``mortals.py``, and in this process one that is spared."""

    workers = 3
    kind: str

    def work(self, number: int, rng: random.Random, goes_on: Callable[[], bool]) -> None:
        if number == 0:
            super().work(number, rng, goes_on)
            return
        life = 0
        while goes_on():
            life += 1
            self._live(number, life, rng, goes_on)

    def _live(self, number: int, life: int, rng: random.Random, goes_on: Callable[[], bool]) -> None:
        """One life, with a time in it in which it may stand still."""
        journal, said = self.journal(number), self.folder / f"{self.kind}-{number}.txt"
        command = [
            "-m",
            "tests.e2e.workloads.killable_client",
            self.kind,
            self.servers,
            str(journal),
            f"{number}.{life}",
        ]
        with said.open("ab") as output:
            process = subprocess.Popen([sys.executable, *command], env=environment(), stderr=output)
        try:
            self._let_live(process, journal, rng.expovariate(0.25), goes_on)
            if rng.random() < 0.5:
                process.send_signal(signal.SIGSTOP)
                time.sleep(rng.uniform(0.5, 2.0) * TTL)
                process.send_signal(signal.SIGCONT)
                self._let_live(process, journal, rng.expovariate(0.5), goes_on)
            assert process.poll() is None, f"it ended by itself: {said.read_text()[-3000:]}"
        finally:
            process.kill()
            process.wait()

    def _let_live(
        self, process: subprocess.Popen[bytes], journal: Path, seconds: float, goes_on: Callable[[], bool]
    ) -> None:
        """So long, from when it has got something done."""
        size = seen = _size(journal)
        end = None
        while goes_on() and process.poll() is None and (end is None or time.monotonic() < end):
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
        """What a program has noted, in all of its lives."""
        journal = self.journal(number)
        return [json.loads(line) for line in journal.read_text().splitlines()] if journal.exists() else []

    @abstractmethod
    def judge(self) -> None: ...


class Workers(Dying):
    """An item whose worker dies before he has done it is done by another one."""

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

    def judge(self) -> None:
        with self.client() as client:
            rest = []
            while (job := client.queue("mails").take(timeout=1.0).result()) or client.lock(
                "mails"
            ).holders().result():
                if job is not None:
                    now = time.monotonic()
                    job.check()
                    job.done().result()
                    rest.append(Taken(job.item, job.attempt, Held(job.token, now, now), True))
        check_queue([*self.taken(), *rest], self.put, self.unknown)

    def taken(self) -> list[Taken]:
        """Each turn as it was noted last."""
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


class Accounts(Dying):
    """A change of several keys is made whole or not at all, and only if none of them has changed."""

    kind = "accounts"

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        check_transfers(self.accounts(client), set(), set())
        self.done(lambda _: None, None)
        time.sleep(0.1)

    def accounts(self, client: Client) -> dict[str, list[str]]:
        return {entry.key: entry.value.decode().split() for entry in client.list("accounts/").result()}

    def judge(self) -> None:
        became = {line["transfer"]: line["was_done"] for number in (1, 2) for line in self.lines(number)}
        done = {id for id, was_done in became.items() if was_done}
        refused = {id for id, was_done in became.items() if was_done is False}
        for server in self.servers.split(","):
            with Client(server, timeout=PATIENCE, follow=False) as client:
                check_transfers(self.accounts(client), done, refused)


class Followers(Dying):
    """Who follows changes misses none and hears none twice, over the ends of servers, programs and old history."""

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
        """After its next start that one knows nothing of what was before."""
        try:
            urllib.request.urlopen(f"http://{server}/v1/snapshot", b"", timeout=5.0).close()
        except OSError:
            pass  # it is down, or has just done so

    def judge(self) -> None:
        with self.client() as client:
            end = client.put("followed/end", b"").result()
            there = {
                entry.key: [entry.revision, entry.value.decode()]
                for entry in client.list("followed/").result()
            }
            for number in range(1, self.workers):
                lines = self.lines(number)
                with client.watch("followed/", after=lines[-1]["cursor"] if lines else None) as watch:
                    while not lines or lines[-1]["index"] < end:
                        changes = next(watch)
                        puts = {key: [one.revision, one.value.decode()] for key, one in changes.puts.items()}
                        lines.append(
                            changes_as_noted := {"index": changes.index, "is_whole": changes.is_whole}
                        )
                        changes_as_noted |= {"puts": puts, "deletes": changes.deletes}
                check_followed(lines, there)


def _size(path: Path) -> int:
    return path.stat().st_size if path.exists() else 0


KINDS: dict[str, type[Workload]] = {kind.kind: kind for kind in (Workers, Accounts, Followers)}
