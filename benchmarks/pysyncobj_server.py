"""A PySyncObj server process that implements the control protocol in control.py.

It runs in a virtual environment that contains PySyncObj but not pyraft.
"""

import json
import sys
import threading
import time
import zlib
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from pysyncobj import SyncObj, SyncObjConf, replicated

from .control import respond, serve_requests
from .workloads import WORKLOADS, commands

SETTINGS = json.loads(sys.argv[1])


class ChecksumFSM(SyncObj):
    """A state machine that keeps a count and a running checksum of its commands, for comparing servers."""

    def __init__(self, own: str, others: list[str], conf: SyncObjConf) -> None:
        super().__init__(own, others, conf)
        self.__state = (0, 0)

    @replicated
    def record(self, command: bytes) -> int:
        count, digest = self.__state
        self.__state = (count + 1, zlib.crc32(command, digest))
        return count + 1

    def state(self) -> tuple[int, int]:
        return self.__state


class Adapter:
    """An adapter that gives PySyncObj the ``apply`` method that the workloads call."""

    def __init__(self, fsm: ChecksumFSM) -> None:
        self._fsm = fsm

    def apply(self, command: bytes) -> Future[int]:
        future: Future[int] = Future()

        def done(result: Any, error: int) -> None:
            if error:
                future.set_exception(
                    RuntimeError(f"PySyncObj failed to apply the command: error code {error}")
                )
            else:
                future.set_result(result)

        self._fsm.record(command, callback=done)
        return future


class RequestHandler:
    """The requests that the benchmark driver can send. Method names are part of the protocol."""

    def __init__(self, fsm: ChecksumFSM, ids: dict[str, str]) -> None:
        self._fsm = fsm
        self._ids = ids

    def who_leads(self) -> str | None:
        leader = self._fsm._getLeader()
        return None if leader is None else self._ids[str(leader)]

    def run(self, workload: str, **arguments: Any) -> dict[str, float]:
        return WORKLOADS[workload](Adapter(self._fsm), **arguments)

    def last_index(self) -> int:
        """Return the number of applied commands. PySyncObj has no barrier, but no command is in flight here."""
        return self._fsm.state()[0]

    def applied(self, index: int, seconds: float) -> dict[str, int]:
        deadline = time.monotonic() + seconds
        while self._fsm.state()[0] < index:
            if time.monotonic() > deadline:
                raise TimeoutError(f"timed out after applying {self._fsm.state()[0]} of {index} commands")
            time.sleep(0.002)
        count, digest = self._fsm.state()
        return {"count": count, "digest": digest}

    def snapshot(self) -> None:
        self._fsm.forceLogCompaction()
        time.sleep(1)

    def write_when_leading(self, dead: str, seconds: float) -> bool:
        library, make = Adapter(self._fsm), commands(1 << 40, 128)
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            leader = self.who_leads()
            if leader == SETTINGS["id"]:
                try:
                    library.apply(make()).result(5)
                    return True
                except RuntimeError, TimeoutError:
                    continue
            if leader not in (None, dead):
                return False
            time.sleep(0.002)
        raise TimeoutError("timed out waiting for a new leader")


def main() -> None:
    members = dict(SETTINGS["members"])
    own = members.pop(SETTINGS["id"])
    folder = Path(SETTINGS["path"])
    folder.mkdir(parents=True, exist_ok=True)
    # Use PySyncObj's defaults, except for the election timeouts, which match the other libraries'.
    timeout = SETTINGS["config"].get("election_timeout", 1.0)
    ready = threading.Event()
    conf = SyncObjConf(
        journalFile=str(folder / "journal"),
        fullDumpFile=str(folder / "dump"),
        raftMinTimeout=timeout,
        raftMaxTimeout=2 * timeout,
        onReady=ready.set,
    )
    fsm = ChecksumFSM(own, list(members.values()), conf)
    ready.wait(30)
    respond(ok={"library": "PySyncObj"})
    serve_requests(RequestHandler(fsm, {address: id for id, address in SETTINGS["members"]}))
    fsm.destroy()


if __name__ == "__main__":
    main()
