"""Measure how the cost of each call grows with the number of concurrent callers.

    python -m benchmarks.callers [WORD ...] --callers 20 200 2000

It prints the CPU time and the log entries for each call, of the cases whose name contains a WORD. The three members
and the callers run in this process, and so does each command, without the start of its interpreter.
"""

import argparse
import asyncio
import io
import logging
import resource
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from threading import Barrier
from typing import Any
from uuid import uuid4

from pyraft import FSM, Client, Config, Replicated, command, query
from pyraft.cli.main import main as run_command
from pyraft.server import Server
from pyraft.store import Store, commands

from .members import free_addresses

_TIMEOUT = 60.0
_Case = Callable[[int], int]
"""Makes that many concurrent calls, and returns how many have failed."""


def _futures(start: Callable[[int], Future[Any]], then: Callable[[int], object] = int) -> _Case:
    def case(count: int) -> int:
        futures = [start(number) for number in range(count)]
        then(count)
        return sum(future.exception() is not None for future in futures)

    return case


def _threads(call: Callable[[int], object], before: Callable[[int], object] = int) -> _Case:
    def case(count: int) -> int:
        def together(number: int) -> None:
            barrier.wait()
            call(number)

        before(count)
        barrier = Barrier(count)
        with ThreadPoolExecutor(count) as pool:
            return _futures(partial(pool.submit, together))(count)

    return case


def _http(address: str, line: str) -> _Case:
    async def send(number: int) -> bool:
        reader, writer = await asyncio.open_connection(*address.split(":"), limit=1 << 30)
        writer.write(f"{line.format(number)} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        if b"chunked" in head:
            await reader.readuntil(b"0\r\n\r\n")
        writer.close()
        return not head.startswith(b"HTTP/1.1 2")

    async def send_all(count: int) -> int:
        return sum(map(bool, await asyncio.gather(*map(send, range(count)), return_exceptions=True)))

    return lambda count: asyncio.run(send_all(count))


def _command(address: str, line: str) -> _Case:
    def run(number: int) -> None:
        if run_command([*line.format(number).split(), "--servers", address, "--timeout", f"{_TIMEOUT}"]):
            raise RuntimeError("the command has failed")

    return _threads(run)


class _Counter(Replicated):
    def __init__(self) -> None:
        self.total = 0

    @command
    def add(self) -> None:
        self.total += 1

    @query
    def get(self) -> int:
        return self.total


def _class_cases(leader: Server, client: Client) -> dict[str, _Case]:
    return {
        "Client.call": _futures(lambda _: client.call(_Counter.add)),
        "Client.call_once": _futures(lambda _: client.call_once("caller", uuid4(), _Counter.add)),
        "Client.call of a query": _futures(lambda _: client.call(_Counter.get)),
    }


def _store_cases(leader: Server, client: Client) -> dict[str, _Case]:
    raft, queue, shared = leader.raft, client.queue("jobs"), client.mapping("map/")

    def write(count: int) -> None:
        for _ in range(count):
            raft.apply(commands.add("count")).result()

    def wait_for_change(number: int) -> Future[Any]:
        start = raft.last_index
        return raft.read(lambda: raft.applied_index, _TIMEOUT, until=lambda index: index > start)

    def hold(name: str) -> None:
        client.lock(name).acquire().result().release().result()

    def fill_queue(count: int) -> None:
        _futures(lambda _: queue.put(b""))(count)

    def fill_mapping(count: int) -> None:
        shared.write({f"{number}": 0 for number in range(count)}).result()

    def watch(number: int) -> None:
        with client.watch("small/") as changes:
            next(iter(changes))

    keys = [f"small/{number}" for number in range(10)] + [f"large/{number}" for number in range(1100)]
    client.write(dict.fromkeys(keys, b"value")).result()
    lines = [
        "GET /v1/keys/small/1",
        "PUT /v1/keys/put/{}",
        "PUT /v1/keys/ttl/{}?ttl=1",
        "POST /v1/keys/count?add=1",
    ]
    lines += ["DELETE /v1/keys?prefix=put/{}", "GET /v1/keys?prefix=small/", "GET /v1/export?prefix=small/"]
    lines += [
        "POST /v1/queues/http",
        "GET /v1/queues",
        "GET /v1/locks?limit=all",
        "GET /v1/dead-letters/jobs",
    ]
    lines += ["GET /v1/status", "GET /v1/members", "GET /v1/ready", "GET /metrics", "POST /v1/verify"]
    words = ["get small/1", "put put/{} value", "add count", "list small/", "list large/", "export small/"]
    words += ["queue put cli item", "queue list", "locks", "status", "members"]
    return {
        "Raft.apply": _futures(lambda _: raft.apply(commands.add("count"), _TIMEOUT)),
        "Raft.barrier": _futures(lambda _: raft.barrier(_TIMEOUT)),
        "Raft.read": _futures(lambda _: raft.read(lambda: 0, _TIMEOUT)),
        "Raft.read until": _futures(wait_for_change, lambda _: write(1)),
        "Raft.verify_leader": _futures(lambda _: raft.verify_leader()),
        "Raft.verify_state": _futures(lambda _: raft.verify_state()),
        "Raft.when_applied": _futures(lambda number: raft.when_applied(raft.last_index + 1 + number), write),
        "Raft.status": _threads(lambda _: raft.status()),
        "Raft.backup": _futures(lambda _: raft.backup(io.BytesIO())),
        "Client.get": _futures(lambda _: client.get("small/1")),
        "Client.put": _futures(lambda number: client.put(f"put/{number}", b"")),
        "Client.put with a TTL": _futures(lambda number: client.put(f"ttl/{number}", b"", ttl=1)),
        "Client.delete": _futures(lambda number: client.delete(f"put/{number}")),
        "Client.add": _futures(lambda _: client.add("count")),
        "Client.update": _futures(lambda _: client.update("updated", lambda old: b"")),
        "Client.list of 10 keys": _futures(lambda _: client.list("small/")),
        "Client.list of 1,100 keys": _futures(lambda _: client.list("large/")),
        "Client.watch": _threads(watch),
        "Lock, the same": _threads(lambda _: hold("lock")),
        "Lock, different ones": _threads(lambda number: hold(f"lock/{number}")),
        "Queue.put and take": _threads(lambda _: queue.take().result().done().result(), fill_queue),
        "Queue.size": _futures(lambda _: queue.size()),
        "mapping.setdefault": _threads(lambda _: shared.setdefault("default", 0)),
        "mapping.pop": _threads(lambda number: shared.pop(f"{number}"), fill_mapping),
        "mapping.popitem": _threads(lambda _: shared.popitem(), fill_mapping),
        **{line: _http(leader.clients, line) for line in lines},
        **{f"pyraft {line}": _command(leader.clients, line) for line in words},
    }


@contextmanager
def _cluster(new_fsm: Callable[[], FSM]) -> Iterator[tuple[Server, Client]]:
    members = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    # Thousands of threads in this process would otherwise cause elections.
    config = Config(heartbeat_timeout=20, election_timeout=20, leader_lease_timeout=20)
    with ExitStack() as stack:
        root = stack.enter_context(tempfile.TemporaryDirectory())
        leader, *_ = (
            stack.enter_context(
                Server(
                    f"{root}/{id}",
                    id=id,
                    address=address,
                    clients="127.0.0.1:0",
                    bootstrap=members,
                    config=config,
                    fsm=new_fsm(),
                )
            )
            for id, address in members.items()
        )
        while leader.raft.leader_id is None:
            leader.raft.campaign().exception()
            time.sleep(0.1)
        client = stack.enter_context(Client(leader.clients, ttl=600, timeout=_TIMEOUT))
        yield leader, client


def _measure(case: _Case, leader: Server, counts: list[int], seconds: float) -> list[str]:
    cells, each = [], 0.0
    for count in counts:
        if each * count > seconds:
            cells.append("skipped")
            continue
        started, index = time.process_time(), leader.raft.last_index
        with redirect_stdout(io.TextIOWrapper(io.BytesIO())), redirect_stderr(io.StringIO()):
            failed = case(count)
        each, entries = (time.process_time() - started) / count, leader.raft.last_index - index
        cells.append(
            f"{each * 1000:7.2f} ms {entries / count:5.1f} entries" + f", {failed} failed" * bool(failed)
        )
    return cells


def main(arguments: list[str] | None = None) -> None:
    """Print one line for each case."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("words", nargs="*", metavar="WORD")
    parser.add_argument("--callers", type=int, nargs="+", default=[20, 200, 2000])
    parser.add_argument(
        "--seconds", type=float, default=10, help="skip a run that is expected to take longer"
    )
    options = parser.parse_args(arguments)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    for new_fsm, cases_of in (Store, _store_cases), (_Counter, _class_cases):
        with _cluster(new_fsm) as (leader, client):
            for name, case in cases_of(leader, client).items():
                if not options.words or any(word in name for word in options.words):
                    cells = _measure(case, leader, options.callers, options.seconds)
                    print(f"{name:32}", *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    main()
