"""One member of a cluster in an asyncio program, without an HTTP server.

Run ``python examples/asyncio_member.py n1``, and likewise n2 and n3, in three terminals. For your own service,
replace ``Counter`` and ``serve``, and keep the rest. The program exits with 0 after SIGTERM or Ctrl-C, with 5 if
its data needs a repair, and with 1 after any other failure.
"""

import asyncio
import logging
import signal
import sys
from contextlib import suppress
from typing import BinaryIO

from pyraft import Config, CorruptStoreError, Log, Raft, RaftError, ReplicaDivergedError, VersionedFSM

MEMBERS = {"n1": "127.0.0.1:7551", "n2": "127.0.0.1:7552", "n3": "127.0.0.1:7553"}
CONFIG = Config(stop_on_divergence=True)
GRACE_SECONDS = 5


class Counter(VersionedFSM):
    value = 0

    def apply(self, log: Log) -> int:
        self.value += int(log.data)
        return self.value

    def snapshot(self) -> bytes:
        return b"%d" % self.value

    def restore(self, source: BinaryIO) -> None:
        self.value = int(source.read())

    def digest(self) -> bytes:
        return self.snapshot()


async def serve(raft: Raft[Counter]) -> None:
    """Do the service's work until this task is canceled. Add the tasks that serve your callers to the group."""

    async def count(token: int) -> None:
        logging.info("counter: %d", await raft.apply(b"1", timeout=5))

    async def verify(token: int) -> None:
        verification = await raft.verify_state()
        logging.info("states: %s, unchecked: %s", verification.outcome, verification.unchecked)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(raft.run_on_leader(count, interval=1))
        tasks.create_task(raft.run_on_leader(verify, interval=600))


async def run(raft: Raft[Counter]) -> None:
    """Run the member until a signal arrives, ``serve`` ends or the member fails, and raise any failure."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Until the member has started, a signal ends the process.
    async with raft:
        loop, stopping = asyncio.get_running_loop(), asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, stopping.set)
        serving = asyncio.create_task(serve(raft))
        serving.add_done_callback(lambda _: stopping.set())
        raft.when_stopped().add_done_callback(lambda _: loop.call_soon_threadsafe(stopping.set))
        await stopping.wait()

        serving.cancel()  # The member still runs, so the cleanup of serve() can use it.
        await asyncio.wait([serving], timeout=GRACE_SECONDS)
        with suppress(RaftError, TimeoutError):  # On a follower, the transfer fails at once.
            await asyncio.wait_for(raft.leadership_transfer(), GRACE_SECONDS)

    if raft.failure is not None:
        raise raft.failure
    if serving.done() and not serving.cancelled():
        serving.result()


def main(id: str) -> int:
    logging.basicConfig(level=logging.INFO)
    try:
        raft = Raft.open(
            f"data/{id}", id=id, address=MEMBERS[id], fsm=Counter(), bootstrap=MEMBERS, config=CONFIG
        )
        asyncio.run(run(raft))
    except Exception as error:
        logging.exception("the member failed")
        damage = CorruptStoreError | ReplicaDivergedError
        return 5 if isinstance(error, damage) or isinstance(error.__cause__, damage) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
