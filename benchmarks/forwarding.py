"""Compare ``apply(forward=True)`` with ``apply`` on the leader, in alternating rounds on three processes.

Run: python -m benchmarks.forwarding [grpc|tcp] [ROUNDS]
"""

from __future__ import annotations

import multiprocessing
import socket
import sys
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from multiprocessing.connection import Connection
from statistics import median
from tempfile import TemporaryDirectory

from pyraft import FSM, ApplyFuture, Log, Raft
from pyraft.transport import GrpcTransport, TcpTransport

COMMAND = bytes(128)
SECONDS = 1.0  # per measurement


class Discard(FSM):
    def apply(self, log: Log) -> None:
        pass

    def snapshot(self) -> bytes:
        return b""

    def restore(self, source: object) -> None:
        pass


def lone_ms(raft: Raft, forward: bool) -> float:
    times, end = [], time.perf_counter() + SECONDS
    while (start := time.perf_counter()) < end:
        raft.apply(COMMAND, forward=forward).result()
        times.append(time.perf_counter() - start)
    return median(times) * 1000


def pipelined_per_second(raft: Raft, forward: bool, window: int = 8192) -> float:
    futures: deque[ApplyFuture] = deque()
    count, start = 0, time.perf_counter()
    while (is_running := time.perf_counter() < start + SECONDS) or futures:
        if is_running:
            futures.append(raft.apply(COMMAND, forward=forward))
        if len(futures) >= window or not is_running:
            futures.popleft().result()
            count += 1
    return count / (time.perf_counter() - start)


def blocking_per_second(raft: Raft, forward: bool) -> float:
    with ThreadPoolExecutor(64) as pool:
        return sum(pool.map(lambda _: pipelined_per_second(raft, forward, 1), range(64)))


def serve(path: str, id: str, members: dict[str, str], kind: str, pipe: Connection) -> None:
    transport = {"grpc": GrpcTransport, "tcp": TcpTransport}[kind](members[id])
    with Raft.open(path, id=id, fsm=Discard(), transport=transport, bootstrap=members) as raft:
        pipe.send(raft.wait_for_leader(60).id)
        while True:
            work, forward = pipe.recv()
            pipe.send(work(raft, forward))


def main(kind: str = "grpc", rounds: str = "5") -> None:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        members = {f"n{n}": f"127.0.0.1:{each.getsockname()[1]}" for n, each in enumerate(sockets, 1)}
    context, pipes = multiprocessing.get_context("spawn"), {}
    with TemporaryDirectory() as home, ExitStack() as stack:
        for id in members:
            pipes[id], theirs = context.Pipe()
            process = context.Process(target=serve, args=(f"{home}/{id}", id, members, kind, theirs))
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
        (leader,) = {pipe.recv() for pipe in pipes.values()}
        follower = next(id for id in members if id != leader)
        cases = {"leader": (leader, False), "leader, forward": (leader, True), "follower": (follower, True)}
        for work in (lone_ms, blocking_per_second, pipelined_per_second):
            results: dict[str, list[float]] = {name: [] for name in cases}
            for _ in range(int(rounds)):
                for name, (id, forward) in cases.items():
                    pipes[id].send((work, forward))
                    results[name].append(pipes[id].recv())
            for name, values in results.items():
                ratio = median(values) / median(results["leader"])
                print(f"{kind:5} {work.__name__:21} {name:16} {median(values):10.2f} {ratio:5.2f}")


if __name__ == "__main__":
    main(*sys.argv[1:])
