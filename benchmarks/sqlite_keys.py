"""Measure what a full table of ``call_once`` keys costs a ``SqliteFSM``: CPU time, disk space and verification.

    python -m benchmarks.sqlite_keys

One member's state machine runs in this process, without a log or a network. Filling the table takes minutes.
"""

import statistics
import time
from collections.abc import Callable
from hashlib import sha256
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

from pyraft import Log, Sessions, command
from pyraft._fsm.capabilities import capture_digest, disk_state
from pyraft.store import SqliteFSM, encode_call, extensions, pack_answer
from pyraft.store._retries.call_keys import RECORD_BYTES
from pyraft.store.domain.calls import encode_once
from pyraft.store.sqlite import keys
from pyraft.store.versions import MAX_VERSION, raise_version

_RESULT = "ten chars."


class Orders(SqliteFSM):
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT)"

    @command
    def place(self, item: str) -> str:
        self.db.execute("INSERT INTO orders (item) VALUES (?)", (item,))
        return _RESULT


def _cpu_seconds(work: Callable[[], object]) -> float:
    start = time.process_time()
    work()
    return time.process_time() - start


def run(directory: Path, rounds: int = 15, commands: int = 500) -> None:
    """Fill the table until it has forgotten keys, and print the figures."""
    orders = Orders()
    sessions, indexes, numbers = Sessions(orders), count(1), count(1)
    state = disk_state(sessions)
    assert state is not None
    state.open(str(directory))

    def apply(extension: bytes, data: bytes = b"") -> int:
        index = next(indexes)
        sessions.apply(Log(index, 1, data=data, extensions=extension))
        state.commit({b"position": index.to_bytes(8)})
        return index

    def microseconds_each(calls: list[bytes]) -> float:
        def apply_all() -> None:
            for call, number in zip(calls, numbers, strict=False):
                apply(extensions.do(session, number, number), call)

        return 1e6 * _cpu_seconds(apply_all) / len(calls)

    apply(raise_version(MAX_VERSION))
    session = apply(extensions.open_session(60))
    for number in range(keys.MAX_KEYS * 11 // 10):
        orders._replicated.keys.remember(sha256(b"%d" % number).digest()[:RECORD_BYTES], pack_answer(_RESULT))
        if number % 20_000 == 0:
            state.commit({})
    state.commit({})
    size = sum(file.stat().st_size for file in directory.glob("*.sqlite"))
    print(f"size on disk: {size / 2**20:.0f} MiB")
    print(f"verification: {_cpu_seconds(lambda: capture_digest(sessions)()):.1f} s")
    plain, keyed = [], []
    for _ in range(rounds):
        plain.append(microseconds_each([encode_call(Orders.place, "tea")] * commands))
        keyed.append(
            microseconds_each([encode_once(1, uuid4(), Orders.place, "tea") for _ in range(commands)])
        )
    ratio = statistics.median(map(float.__truediv__, keyed, plain))
    print(
        f"command: {statistics.median(plain):.0f} µs, with a key {statistics.median(keyed):.0f} µs, ratio {ratio:.2f}"
    )
    assert len(orders.reader().execute("SELECT 1 FROM orders").fetchall()) == 2 * rounds * commands
    state.close()


if __name__ == "__main__":
    with TemporaryDirectory(dir=".") as home:
        run(Path(home))
