"""Programs that use a cluster while its servers die, and remember what they were told."""

from __future__ import annotations

import random
import subprocess
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from pyraft import (
    Client,
    Hold,
    LockLostError,
    NotAppliedError,
    OutcomeUnknownError,
    ReadTimeoutError,
)
from tests.e2e.cli.test_serve_processes import environment
from tests.e2e.workloads.checkers import Held, Taken, check_alone, check_queue, check_set
from tests.support.clusters import PATIENCE

TTL = 3.0
_TROUBLE = (NotAppliedError, OutcomeUnknownError, LockLostError, ReadTimeoutError)
"""What clients may be told; it is never wrong, and never nothing."""


class Workload(ABC):
    """Attributes:
    steps: what clients have got done.
    trouble: how often they were told otherwise, by class of error.
    """

    workers = 3

    def __init__(self, servers: str, folder: Path) -> None:
        self.steps = 0
        self.trouble: Counter[str] = Counter()
        self.servers = servers
        self.folder = folder
        self._lock = threading.Lock()

    def client(self) -> Client:
        return Client(self.servers, ttl=TTL, timeout=PATIENCE)

    def work(self, number: int, rng: random.Random, goes_on: Callable[[], bool]) -> None:
        """One worker, until it is told to stop."""
        client = self.client()
        turn = 0
        while goes_on():
            turn += 1
            try:
                self.step(client, f"{number}.{turn}", rng)
            except _TROUBLE as error:
                with self._lock:
                    self.trouble[type(error).__name__] += 1
            if rng.random() < 0.02:  # another program goes on
                client.close()
                client = self.client()
        client.close()

    def done(self, note: Callable[[Any], object], what: Any) -> None:
        """Write down what became true."""
        with self._lock:
            self.steps += 1
            note(what)

    @abstractmethod
    def step(self, client: Client, name: str, rng: random.Random) -> None:
        """Do something that nobody else does under that name."""

    @abstractmethod
    def judge(self) -> None:
        """Fail if anything is wrong; the servers run again, and nobody else works."""


class Locks(Workload):
    """One has the lock at a time."""

    def __init__(self, servers: str, folder: Path) -> None:
        super().__init__(servers, folder)
        self.held: list[Held] = []

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        with client.lock("jepsen") as hold:
            held = have(hold, rng.choice([0.0, 0.05, 0.5]))
            if held:
                self.done(self.held.append, held)

    def judge(self) -> None:
        check_alone(self.held)


class Sets(Workload):
    """What is added is there once, though each change depends on what was there."""

    def __init__(self, servers: str, folder: Path) -> None:
        super().__init__(servers, folder)
        self.added: set[str] = set()
        self.unknown: set[str] = set()

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        key = f"set/{self.steps // 100}"
        try:
            client.update(key, lambda old: b"%s %s" % (old or b"", name.encode())).result()
        except OutcomeUnknownError:
            self.unknown.add(name)
            raise
        self.done(self.added.add, name)

    def judge(self) -> None:
        for server in self.servers.split(","):
            with Client(server, timeout=PATIENCE, follow=False) as client:
                values = [entry.value.decode() for entry in client.list("set/").result()]
                check_set(" ".join(values).split(), self.added, self.unknown)


class Queues(Workload):
    """Each item is done once, whoever gave it up before."""

    workers = 4

    def __init__(self, servers: str, folder: Path) -> None:
        super().__init__(servers, folder)
        self.put: set[bytes] = set()
        self.unknown: set[bytes] = set()
        self.taken: list[Taken] = []

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        item = name.encode()
        try:
            client.queue("jepsen").put(item).result()
        except OutcomeUnknownError:
            self.unknown.add(item)
            raise
        self.put.add(item)
        self.take(client, rng.choice([0.0, 0.0, 0.1]), gives_up=rng.random() < 0.2)

    def take(
        self, client: Client, seconds: float = 0.0, gives_up: bool = False, timeout: float = 0.5
    ) -> bool:
        """Work ``seconds`` on an item; False if there was none."""
        job = client.queue("jepsen").take(timeout=timeout).result()
        if job is None:
            return False
        held = have(job, seconds)
        was_done: bool | None = None
        try:
            if gives_up:
                was_done = False
                job.give_back().result()
            else:
                job.done().result()
                was_done = True
        except LockLostError:
            was_done = None  # the session may have ended between the change and its answer
            raise
        finally:
            if held or was_done:
                held = held or Held(job.token, time.monotonic(), time.monotonic())
                self.done(self.taken.append, Taken(job.item, job.attempt, held, was_done))
        return True

    def judge(self) -> None:
        with self.client() as client:
            while self.take(client) or client.lock("jepsen").holders().result():
                pass  # whoever has one still dies of silence
        check_queue(self.taken, self.put, self.unknown)


_PROGRAM = """
import fcntl, os, sys, time
folder, seconds = sys.argv[1], float(sys.argv[2])
with open(folder + "/alone", "a") as alone, open(folder + "/tokens", "a") as tokens:
    try:
        fcntl.flock(alone, fcntl.LOCK_EX | fcntl.LOCK_NB)  # the system takes it back when this process dies
    except BlockingIOError:
        tokens.write("overlap ")
    tokens.write(os.environ["PYRAFT_TOKEN_OF_LOCK"] + "\\n")
    tokens.flush()
    time.sleep(seconds)
"""


class Programs(Workload):
    """``pyraft lock`` never runs two at a time."""

    workers = 2
    ttl = 6.0  # a tenth of it is the time in which a busy machine has to stop a program

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        seconds = rng.choice([0.0, 0.3, 2.0])
        program = [sys.executable, "-S", "-c", _PROGRAM, str(self.folder), str(seconds)]
        options = ["--servers", self.servers, "--ttl", str(self.ttl), "--timeout", str(PATIENCE)]
        done = subprocess.run(
            [sys.executable, "-m", "pyraft", "lock", *options, "jepsen", "--", *program],
            env=environment(),
            capture_output=True,
            text=True,
        )
        if done.returncode in (3, 4):
            self.done(self.trouble.update, [f"exit code {done.returncode}"])
            return
        assert done.returncode in (0, 137, 143), done  # 137 and 143: stopped, as the lock may be lost
        self.done(self.trouble.update, ["stopped"] if done.returncode else [])

    def judge(self) -> None:
        tokens = (self.folder / "tokens").read_text().splitlines()
        assert not [line for line in tokens if line.startswith("overlap")], "two ran at a time"
        assert tokens == [str(token) for token in sorted({*map(int, tokens)})], "tokens do not grow"


def have(hold: Hold, seconds: float) -> Held | None:
    """Look again and again, for ``seconds``, whether it is still ours; None if it never was."""
    held, end = None, time.monotonic() + seconds
    while True:
        now = time.monotonic()
        try:
            hold.check()
        except LockLostError:
            return held
        held = Held(hold.token, held.since if held else now, now)
        if now >= end:
            return held
        time.sleep(0.005)


KINDS: dict[str, type[Workload]] = {
    "locks": Locks,
    "sets": Sets,
    "queues": Queues,
    "programs": Programs,
}
