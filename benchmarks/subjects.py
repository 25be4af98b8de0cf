"""The subjects of the benchmarks, and the commands that start their servers."""

import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import peers

CHECKOUT = Path(__file__).parent.parent
_SECRET = os.urandom(32).hex()


@dataclass(frozen=True)
class Subject:
    """A combination of library, log store, transport and tuning, such as ``hashicorp-wal-tcp-tuned``."""

    library: str
    """``pyraft``, ``hashicorp`` or ``pysyncobj``."""
    store: str
    transport: str
    tuned: bool = False
    checkout: str = ""
    """For pyraft, the absolute path of the checkout to measure. Empty means this checkout."""
    label: str = ""
    sync_delay_ms: float = 0
    """The time that is added to each sync. It is not part of the name, so a group can have only one."""
    has_secret: bool = False
    """For pyraft, whether the servers use TLS from a shared secret."""

    @property
    def libraries(self) -> tuple[str, ...]:
        """The libraries that the subject's servers need."""
        return (self.library, "slow-sync") if self.sync_delay_ms else (self.library,)

    @property
    def name(self) -> str:
        own = f"{self.library}-{self.store}-{self.transport}{'-tuned' if self.tuned else ''}"
        own += "-secret" if self.has_secret else ""
        return f"{own}@{self.label}" if self.label else own

    @property
    def title(self) -> str:
        """The display name for tables and plots."""
        stores = {
            "lmdb": "LMDB",
            "memory": "memory",
            "boltdb": "boltdb",
            "boltdb-cached": "boltdb with LogCache",
            "wal": "raft-wal",
            "wal-cached": "raft-wal with LogCache",
            "journal": "journal",
        }
        libraries = {"pyraft": "pyraft", "hashicorp": "Go", "pysyncobj": "PySyncObj"}
        transports = {"tcp": "TCP", "grpc": "gRPC"}
        title = f"{libraries[self.library]}, {stores[self.store]}, {transports[self.transport]}"
        title += ", tuned" if self.tuned else ""
        title += ", with a secret" if self.has_secret else ""
        title += ", never flushes" if self.library == "pysyncobj" else ""
        return f"{title} ({self.label})" if self.label else title

    @property
    def is_durable(self) -> bool:
        """Whether an acknowledged command survives a power loss on all servers."""
        return self.store not in ("memory", "journal")

    def command(self, settings: dict[str, Any]) -> list[str]:
        """Return the command line that starts a server. ``settings`` has the keys id, path, members and
        config.
        """
        all_settings = {
            **settings,
            "store": self.store,
            "transport": self.transport,
            "tuned": self.tuned,
            "sync_delay_ms": self.sync_delay_ms,
            "library": self.checkout or str(CHECKOUT),
        }
        if self.has_secret:
            all_settings["secret"] = _SECRET
        text = json.dumps(all_settings)
        if self.library == "hashicorp":
            return [str(peers.go_binary()), text]
        if self.library == "pysyncobj":
            return [str(peers.pysyncobj_python()), "-m", "benchmarks.pysyncobj_server", text]
        command = [sys.executable, "-m", "benchmarks.server", text]
        if self.sync_delay_ms:
            preload = f"LD_PRELOAD={peers.slow_sync_library()}"
            return ["env", preload, f"SYNC_DELAY_MS={self.sync_delay_ms}", *command]
        return command


PYRAFT_GRPC = Subject("pyraft", "lmdb", "grpc")
PYRAFT_TCP = Subject("pyraft", "lmdb", "tcp")
PYRAFT_MEMORY = Subject("pyraft", "memory", "tcp")
PYRAFT = [PYRAFT_TCP, PYRAFT_GRPC, PYRAFT_MEMORY]
GO = [
    Subject("hashicorp", store, transport, tuned)
    for store in ("boltdb", "wal")
    for transport in ("tcp", "grpc")
    for tuned in (False, True)
]
GO += [Subject("hashicorp", store, "tcp", True) for store in ("boltdb-cached", "wal-cached")]
GO_CACHED_GRPC = Subject("hashicorp", "wal-cached", "grpc", True)
GO_MEMORY = [Subject("hashicorp", "memory", "tcp", tuned) for tuned in (False, True)]
PYRAFT_MEMORY_GRPC = Subject("pyraft", "memory", "grpc")
PYRAFT_SECRET = [Subject("pyraft", "lmdb", transport, has_secret=True) for transport in ("grpc", "tcp")]
PYSYNCOBJ = Subject("pysyncobj", "journal", "tcp")
SUBJECTS_BY_NAME = {
    subject.name: subject
    for subject in [*PYRAFT, *PYRAFT_SECRET, PYRAFT_MEMORY_GRPC, *GO, GO_CACHED_GRPC, *GO_MEMORY, PYSYNCOBJ]
}
