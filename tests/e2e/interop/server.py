"""A pyraft server process with the same control protocol as the Go server (go/server/main.go).

Run it as ``python -m tests.e2e.interop.server SETTINGS``, where SETTINGS is a JSON object. Requests arrive on
standard input, one JSON object per line. Responses are written to standard output in order of completion. The
process exits when standard input is closed.
"""

import base64
import hashlib
import io
import json
import logging
import os
import struct
import sys
import threading
from collections.abc import Callable
from typing import Any, BinaryIO

from pyraft import (
    FSM,
    Config,
    Configuration,
    Log,
    NotAppliedError,
    OutcomeUnknownError,
    Raft,
    RaftError,
    RaftShutdownError,
    Server,
    Suffrage,
    VersionedFSM,
)
from pyraft.runtime.limits import Limits
from pyraft.runtime.threads import Runtime
from pyraft.snapshots import SnapshotMeta
from pyraft.transport import GrpcTransport, TcpTransport, Tls, Transport

TIMEOUT = 20.0
"""Seconds that an operation may wait to be enqueued. The tests apply their own overall timeouts."""


class Chain(FSM):
    """A state machine that stores every command with its extensions, and a running digest of them.

    It mirrors ``chain`` in go/server/fsm.go. In a snapshot, each command is prefixed with its length as a
    4-byte big-endian integer.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._commands: list[bytes] = []
        self._digest = bytes(32)

    def apply(self, log: Log) -> int:
        with self._lock:
            self._add(log.data + log.extensions)
            return len(self._commands)

    def _add(self, command: bytes) -> None:
        self._commands.append(command)
        self._digest = hashlib.sha256(self._digest + command).digest()

    def snapshot(self) -> bytes:
        with self._lock:
            return b"".join(struct.pack(">I", len(each)) + each for each in self._commands)

    def restore(self, source: BinaryIO) -> None:
        with self._lock:
            self._commands, self._digest = [], bytes(32)
            while length := source.read(4):
                self._add(source.read(struct.unpack(">I", length)[0]))

    def digest(self) -> bytes:
        return self._digest

    def damage(self) -> None:
        with self._lock:
            self._add(b"damage")

    def describe(self) -> tuple[int, str]:
        with self._lock:
            return len(self._commands), self._digest.hex()

    def starting(self, prefix: bytes) -> list[bytes]:
        with self._lock:
            return [each for each in self._commands if each.startswith(prefix)]


class VersionedChain(Chain, VersionedFSM):
    """The ``Chain`` for the setting "versioned", which the Go server lacks."""


class Operations:
    """The operations that tests can request. Each method blocks until the operation completes."""

    def __init__(self, raft: Raft, chain: Chain) -> None:
        self._raft = raft
        self._chain = chain

    def bootstrap(self, servers: list[dict[str, str]]) -> None:
        members = tuple(Server(s["id"], s["address"], Suffrage[s["suffrage"].upper()]) for s in servers)
        self._raft.bootstrap_cluster(Configuration(members)).result()

    def campaign(self) -> None:
        """Start an election. The Go server lacks this operation."""
        self._raft.campaign().result()

    def status(self) -> dict[str, Any]:
        now = self._raft.status()
        count, digest = self._chain.describe()
        return {
            "state": self._raft.state.name.capitalize(),
            "leader": self._raft.leader_id or "",
            "term": now.term,
            "last_index": now.last_index,
            "commit_index": now.commit_index,
            "snapshot_index": now.snapshot_index,
            "members": [
                {"id": s.id, "address": s.address, "suffrage": s.suffrage.name.capitalize()}
                for s in self._raft.get_configuration().configuration.servers
            ],
            "count": count,
            "digest": digest,
        }

    def apply(self, size: int, prefix: str = "", extensions: str = "") -> dict[str, int]:
        """Apply one command that consists of ``prefix``, truncated or padded to ``size`` bytes."""
        command = prefix.encode()[:size].ljust(size, b"\0")
        future = self._raft.apply_log(Log(data=command, extensions=extensions.encode()), TIMEOUT)
        response = future.result()
        return {"index": future.index, "response": response}

    def write(self, count: int, prefix: str) -> int:
        """Submit the commands prefix0, prefix1, … without waiting in between, and return how many succeeded."""
        futures = [self._raft.apply(b"%s%d" % (prefix.encode(), i), TIMEOUT) for i in range(count)]
        errors = [error for future in futures if (error := future.exception())]
        if len(errors) == count and errors:
            raise errors[-1]
        return count - len(errors)

    def barrier(self) -> None:
        self._raft.barrier(TIMEOUT).result()

    def verify(self) -> None:
        self._raft.verify_leader().result()

    def common_version(self) -> int:
        return self._raft.common_version().result()

    def verify_state(self) -> dict[str, Any]:
        result = self._raft.verify_state().result()
        return {"outcome": result.outcome, "unchecked": result.unchecked}

    def damage(self) -> None:
        """Change the state of this server alone. The Go server lacks this operation."""
        self._chain.damage()

    def read_index(self) -> int:
        """Return the index at which a read is linearizable. The Go server lacks this operation."""
        return self._raft.read_index(TIMEOUT).result()

    def forward(self) -> str:
        """Forward an empty command, and describe its error. The Go server lacks this operation."""
        return repr(self._raft.apply(b"", TIMEOUT, forward=True).exception())

    def snapshot(self) -> int:
        future = self._raft.snapshot()
        future.result()
        return future.meta.index

    def restore(self, state: str, index: int = 1) -> None:
        """Replace the cluster's state with ``state``, a base64-encoded ``Chain`` snapshot."""
        data = base64.b64decode(state)
        meta = SnapshotMeta("", index, 1, Configuration(), 0, len(data))
        self._raft.restore(meta, io.BytesIO(data), TIMEOUT).result()

    def add_voter(self, id: str, address: str) -> int:
        return _index(self._raft.add_voter(id, address, timeout=TIMEOUT))

    def add_nonvoter(self, id: str, address: str) -> int:
        return _index(self._raft.add_nonvoter(id, address, timeout=TIMEOUT))

    def change_members(self, voters: dict[str, str], dry_run: bool) -> list[str]:
        return [
            f"{step.action} {step.id}"
            for step in self._raft.change_members(voters, TIMEOUT, dry_run=dry_run).result()
        ]

    def demote(self, id: str) -> int:
        return _index(self._raft.demote_voter(id, timeout=TIMEOUT))

    def remove(self, id: str) -> int:
        return _index(self._raft.remove_server(id, timeout=TIMEOUT))

    def transfer(self, id: str = "", address: str = "") -> None:
        self._raft.leadership_transfer(id or None, address or None).result()

    def commands(self, prefix: str) -> list[str]:
        return [each.decode() for each in self._chain.starting(prefix.encode())]

    def shutdown(self) -> None:
        self._raft.shutdown().result()


def _index(future: Any) -> int:
    future.result()
    return int(future.index)


def outcome(error: Exception) -> str:
    """Classify an error: a "refused" command is in no log, and an "unknown" one may still be applied."""
    if isinstance(error, NotAppliedError):
        return "refused"
    if isinstance(error, OutcomeUnknownError | RaftShutdownError):
        return "unknown"
    return "other"


def handle_request(
    operations: Operations, request: dict[str, Any], respond: Callable[[dict[str, Any]], None]
) -> None:
    try:
        result = getattr(operations, request["do"])(**request["with"])
        respond({"n": request["n"], "ok": result})
    except RaftError as error:
        respond({"n": request["n"], "error": str(error), "outcome": outcome(error)})
    except Exception as error:
        logging.exception("failed to run %s", request["do"])
        respond({"n": request["n"], "error": repr(error), "outcome": "other"})


def open_server(settings: dict[str, Any], chain: Chain) -> Raft:
    """Open a server with settings in the format of go/server/server.go."""
    timeout = settings["timeout"]
    tls = Tls.from_secret(settings["secret"]) if "secret" in settings else None
    transport: Transport
    if settings["transport"] == "tcp":
        transport = TcpTransport(settings["bind"], settings["advertise"], tls, timeout=5.0)
    else:
        transport = GrpcTransport(settings["bind"], settings["advertise"], tls)
    return Raft.open(
        settings["path"],
        id=settings["id"],
        transport=transport,
        fsm=chain,
        bootstrap=settings.get("members"),
        config=Config(
            heartbeat_timeout=timeout,
            election_timeout=timeout,
            leader_lease_timeout=timeout,
            commit_timeout=settings["commit_timeout"],
            snapshot_interval=settings["snapshot_interval"],
            snapshot_threshold=settings["snapshot_threshold"],
            trailing_logs=settings["trailing_logs"],
            pre_vote=settings["pre_vote"],
        ),
    )


def main() -> None:
    logging.basicConfig(level=logging.DEBUG, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    settings = json.loads(sys.argv[1])
    Runtime.limits = Limits(**settings.get("limits", {}))  # The Go server lacks this setting.
    chain = VersionedChain() if settings.get("versioned") else Chain()
    output_lock = threading.Lock()

    def respond(response: dict[str, Any]) -> None:
        # With PYTHONUNBUFFERED, sys.stdout drops the rest of a large write that SIGSTOP interrupts.
        with output_lock, open(1, "w", closefd=False) as output:
            print(json.dumps(response), file=output)

    raft = open_server(settings, chain)
    raft.start()
    operations = Operations(raft, chain)
    respond({"n": 0, "ok": "ready"})
    for line in sys.stdin:
        threading.Thread(
            target=handle_request, args=(operations, json.loads(line), respond), daemon=True
        ).start()
    os._exit(0)  # Exit abruptly like the Go server. Send "shutdown" for a graceful stop.


if __name__ == "__main__":
    main()
