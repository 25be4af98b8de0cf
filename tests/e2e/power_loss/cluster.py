"""Run recorded members from one power-on to the next cut.

The members are forks of this process, which has imported pyraft for them and must therefore start no threads.
"""

import copy
import faulthandler
import multiprocessing
import os
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from pyraft import cli
from tests.e2e.power_loss import member, recorder
from tests.e2e.power_loss.disk import Disk, Tree, differences, read_tree, write_tree
from tests.e2e.power_loss.history import History, ViolationError

PATIENCE = 90.0
"""Seconds after which a step counts as hung. A step takes less than a second on an idle machine."""

_CORRUPT = 5  # The exit code of `pyraft check`.
_forks = multiprocessing.get_context("fork")


class Cluster:
    """Members that start from ``tree``, which has one directory for the disk of each."""

    def __init__(
        self, home: Path, subject: str, addresses: dict[str, str], tree: Tree, history: History
    ) -> None:
        self.home, self.subject, self.addresses, self.ids = home, subject, addresses, list(addresses)
        self.initial_tree, self.initial_history = tree, history
        self.history = copy.deepcopy(history)
        # Shared memory keeps a countdown across the restarts of its member.
        self.faults = {id: _forks.RawValue(recorder.Fault) for id in addresses}
        self.running = {}
        self.records: list[recorder.Record] = []
        self._pipes = {}
        self._disks, self._trace = home / "disks", home / "trace"
        shutil.rmtree(home, ignore_errors=True)
        write_tree(home, {"disks": tree, "trace": b""})

    def close(self) -> None:
        for process in self.running.values():
            process.kill()
            process.join()

    def start(self, *ids: str) -> None:
        for id in ids:
            self._pipes[id], pipe = _forks.Pipe()
            with pipe:
                self._fork(
                    id, partial(member.run, self.subject, self._directory(id), id, self.addresses, pipe)
                )

    def stop(self, id: str, how: str) -> None:
        """End a member, with "stop" for a clean shutdown or "kill" for a crash."""
        self._send(id, (how,))
        if (code := self._join(id)) not in (0, recorder.EXIT_AFTER_FAULT):
            raise self._exit_error(id, id, code)

    def finish(self) -> None:
        """Kill the members, load ``records``, and make sure that they account for every change."""
        for id in list(self.running):
            self.stop(id, "kill")
        self.records, disk = recorder.read(self._trace), Disk(self.initial_tree)
        for record in self.records:
            disk.play(record)
        missed = list(differences(disk.visible(), read_tree(self._disks)))
        assert not missed, f"{missed} changed through a call that recorder.c lacks. Add the call there"

    def check_directory(self, id: str) -> None:
        """Run ``pyraft check``. Before the cluster has formed, it may also find no data directory."""
        self._fork(id, partial(cli.main, ["check", str(self._directory(id))]))
        code = self._join(id)
        if code == _CORRUPT or (code and self.history.is_formed):
            raise self._exit_error(id, f"pyraft check of {id}", code)

    def write(self, id: str, count: int) -> None:
        """Send ``count`` concurrent writes through a member, until at least one is acknowledged."""
        for _ in self._attempts(f"{id} acknowledged no write"):
            numbers = range(self.history.sent + 1, self.history.sent + count + 1)
            self._note("sent", numbers[-1])
            if positions := self.ask(id, "write", *numbers):
                self._note("acknowledged", positions)
                return

    def purge(self, id: str) -> None:
        """Repeat a purge until it succeeds."""
        for _ in self._attempts(f"{id} completed no purge"):
            if self.ask(id, "purge"):
                return

    def check_state(self, id: str) -> None:
        """Check a member's state. Whatever it shows must survive too, and the other members must agree."""
        for _ in self._attempts(f"{id} served no read"):
            if (rows := self.ask(id, "read")) is not None:
                self.history.check(id, rows)
                self._note("acknowledged", [(number, position) for position, number, _ in rows])
                return

    def check_all(self) -> None:
        """Wait until all members are voters, and check their states."""
        for id in self.ids:
            for _ in self._attempts(f"{id} did not see all members as voters"):
                if self.ask(id, "voters") == len(self.ids):
                    break
            self.check_state(id)
        self._note("formed", True)

    def ask(self, id: str, *request: object):
        """Return a member's response, or None if the request failed or the member exited."""
        pipe = self._send(id, request)
        for _ in self._attempts(f"{id} did not respond to {request}"):
            try:
                if pipe.poll(0.1):
                    return pipe.recv()
            except EOFError, OSError:
                return None

    def _send(self, id: str, request: tuple):
        try:
            self._pipes[id].send(request)
        except ConnectionError:
            pass  # The member's exit code tells why.
        return self._pipes[id]

    def _attempts(self, failure: str) -> Iterator[None]:
        """Pace a retry loop, and meanwhile restart the members that an injected fault has stopped."""
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            for id, process in list(self.running.items()):
                if (code := process.exitcode) == recorder.EXIT_AFTER_FAULT:
                    self.start(id)
                elif code is not None:
                    raise self._exit_error(id, id, code)
            yield
            time.sleep(0.02)
        raise self._hang_error(failure)

    def _note(self, topic: str, value: object) -> None:
        self.history.observe(topic, value)
        recorder.note(self._trace, topic, value)

    def _directory(self, id: str) -> Path:
        return self._disks / id / "data"

    def _fork(self, id: str, main: Callable[[], int]) -> None:
        def child() -> None:
            log = os.open(self.home / f"{id}.log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
            os.dup2(log, 1)
            os.dup2(log, 2)
            faulthandler.enable()
            faulthandler.register(signal.SIGUSR1, chain=True)
            recorder.start(self._disks, self._trace, self.faults[id])
            try:
                code = main()
            except Exception:
                traceback.print_exc()
                code = 1
            sys.stdout.flush()
            recorder.exit_now(code)

        self.running[id] = _forks.Process(target=child)
        self.running[id].start()

    def _join(self, id: str) -> int:
        self.running[id].join(PATIENCE)
        if self.running[id].exitcode is None:
            raise self._hang_error(f"{id} did not exit")
        return self.running.pop(id).exitcode

    def _exit_error(self, id: str, name: str, code: int) -> ViolationError:
        last_lines = (self.home / f"{id}.log").read_text(errors="replace").splitlines()[-2:]
        return ViolationError("\n    ".join([f"{name} exited with {code}", *last_lines]))

    def _hang_error(self, failure: str) -> ViolationError:
        for process in self.running.values():
            if process.is_alive():
                os.kill(process.pid, signal.SIGUSR1)
                process.join(5)
        return ViolationError(f"{failure} within {PATIENCE:.0f} s; the logs end with the threads' stacks")
