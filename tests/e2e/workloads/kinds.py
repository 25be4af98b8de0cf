"""Workloads that use a cluster while its servers fail, and record the results for checking."""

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
from tests.e2e.workloads.checkers import (
    Held,
    Taken,
    check_mutual_exclusion,
    check_queue,
    check_set,
    drain_timeout,
)
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.project import environment

TTL = 3.0
EXPECTED_ERRORS = (NotAppliedError, OutcomeUnknownError, LockLostError, ReadTimeoutError)
"""The errors that clients may legitimately receive during faults."""


class Workload(ABC):
    """The base class for workloads.

    Attributes:
        steps: The number of operations that the clients have completed.
        errors: The number of failed operations, by error type.
    """

    workers = 3

    def __init__(self, servers: str, folder: Path) -> None:
        self.steps = 0
        self.errors: Counter[str] = Counter()
        self.servers = servers
        self.folder = folder
        self._lock = threading.Lock()

    def client(self) -> Client:
        return Client(self.servers, ttl=TTL, timeout=WAIT_TIMEOUT)

    def work(self, number: int, rng: random.Random, keep_running: Callable[[], bool]) -> None:
        """Run one worker until ``keep_running`` returns false."""
        client = self.client()
        turn = 0
        while keep_running():
            turn += 1
            try:
                self.step(client, f"{number}.{turn}", rng)
            except EXPECTED_ERRORS as error:
                with self._lock:
                    self.errors[type(error).__name__] += 1
            if rng.random() < 0.02:  # Simulate an application restart.
                client.close()
                client = self.client()
        client.close()

    def done(self, note: Callable[[Any], object], what: Any) -> None:
        """Count a completed step, and call ``note(what)`` under the lock to record its result."""
        with self._lock:
            self.steps += 1
            note(what)

    @abstractmethod
    def step(self, client: Client, name: str, rng: random.Random) -> None:
        """Perform one operation. ``name`` is unique across all workers and steps."""

    @abstractmethod
    def check(self) -> None:
        """Check the recorded results. Called after all servers are back and all workers have stopped."""


class Locks(Workload):
    """A workload that checks that a lock has at most one holder at a time."""

    def __init__(self, servers: str, folder: Path) -> None:
        super().__init__(servers, folder)
        self.held: list[Held] = []

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        with client.lock("jepsen") as hold:
            held = observe_hold(hold, rng.choice([0.0, 0.05, 0.5]))
            if held:
                self.done(self.held.append, held)

    def check(self) -> None:
        check_mutual_exclusion(self.held)


class Sets(Workload):
    """A workload that checks that read-modify-write updates add each element exactly once."""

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

    def check(self) -> None:
        for server in self.servers.split(","):
            with Client(server, timeout=WAIT_TIMEOUT, follow=False) as client:
                values = [entry.value.decode() for entry in client.list("set/").result()]
                check_set(" ".join(values).split(), self.added, self.unknown)


class Queues(Workload):
    """A workload that checks that each queue item is completed exactly once, even after being requeued."""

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
        """Work on an item for ``seconds``. Return False if no item was available."""
        job = client.queue("jepsen").take(timeout=timeout).result()
        if job is None:
            return False
        held = observe_hold(job, seconds)
        was_done: bool | None = None
        try:
            if gives_up:
                was_done = False
                job.requeue().result()
            else:
                job.done().result()
                was_done = True
        except LockLostError:
            was_done = None  # The session may have expired after the commit but before the response.
            raise
        finally:
            if held or was_done:
                held = held or Held(job.token, time.monotonic(), time.monotonic())
                self.done(self.taken.append, Taken(job.item, job.attempt, held, was_done))
        return True

    def check(self) -> None:
        with self.client() as client:
            holders = client.lock("jepsen").holders
            while self.take(client, timeout=drain_timeout(self.taken, self.put)) or holders().result():
                pass  # Wait for the sessions of the remaining holders to expire.
        check_queue(self.taken, self.put, self.unknown)


_PROGRAM = """
import fcntl, os, sys, time
folder, seconds = sys.argv[1], float(sys.argv[2])
with open(folder + "/alone", "a") as alone, open(folder + "/tokens", "a") as tokens:
    try:
        fcntl.flock(alone, fcntl.LOCK_EX | fcntl.LOCK_NB)  # the OS releases it when this process dies
    except BlockingIOError:
        tokens.write("overlap ")
    tokens.write(os.environ["PYRAFT_FENCING_TOKEN"] + "\\n")
    tokens.flush()
    time.sleep(seconds)
"""


class Programs(Workload):
    """A workload that checks that ``pyraft lock`` never runs two child processes at once."""

    workers = 2
    ttl = 6.0  # A loaded machine has a tenth of the TTL to stop the child.

    def step(self, client: Client, name: str, rng: random.Random) -> None:
        seconds = rng.choice([0.0, 0.3, 2.0])
        program = [sys.executable, "-S", "-c", _PROGRAM, str(self.folder), str(seconds)]
        options = ["--servers", self.servers, "--ttl", str(self.ttl), "--timeout", str(WAIT_TIMEOUT)]
        done = subprocess.run(
            [sys.executable, "-m", "pyraft", "lock", *options, "jepsen", "--", *program],
            env=environment(),
            capture_output=True,
            text=True,
        )
        if done.returncode in (3, 4):
            self.done(self.errors.update, [f"exit code {done.returncode}"])
            return
        # 137 and 143: the child was stopped because the lock may have been lost.
        assert done.returncode in (0, 137, 143), done
        self.done(self.errors.update, ["stopped"] if done.returncode else [])

    def check(self) -> None:
        tokens = (self.folder / "tokens").read_text().splitlines()
        assert not [line for line in tokens if line.startswith("overlap")], "two child processes ran at once"
        assert tokens == [str(token) for token in sorted({*map(int, tokens)})], (
            "fencing tokens do not increase"
        )


def observe_hold(hold: Hold, seconds: float) -> Held | None:
    """Check ``hold`` repeatedly for ``seconds``. Return the confirmed interval, or None if there is none."""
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
