"""Measure the latency of the machine's disk, scheduler and RPCs, as a baseline for the benchmark results."""

import os
import queue
import statistics
import tempfile
import threading
import time
from concurrent import futures
from pathlib import Path

import grpc
import lmdb


def lmdb_commit(entries: int, rounds: int, home: Path | None = None) -> float:
    """Return the median seconds for a durable LMDB transaction that appends ``entries`` 160-byte records."""
    with (
        tempfile.TemporaryDirectory(dir=home) as folder,
        lmdb.open(folder, map_size=1 << 32, lib_version=0) as env,
    ):
        times = []
        for first in range(0, rounds * entries, entries):
            items = [(index.to_bytes(8, "big"), bytes(160)) for index in range(first, first + entries)]
            start = time.perf_counter()
            with env.begin(write=True) as transaction, transaction.cursor() as cursor:
                cursor.putmulti(items, append=True)
            times.append(time.perf_counter() - start)
        return statistics.median(times)


def file_flush(home: Path | None = None, rounds: int = 200) -> float:
    """Return the median seconds to append 160 bytes to a file under ``home`` and sync it."""
    with tempfile.TemporaryDirectory(dir=home) as folder:
        handle = os.open(Path(folder) / "file", os.O_WRONLY | os.O_CREAT)
        times = []
        try:
            for _ in range(rounds):
                start = time.perf_counter()
                os.write(handle, bytes(160))
                os.fdatasync(handle)
                times.append(time.perf_counter() - start)
        finally:
            os.close(handle)
        return statistics.median(times)


def thread_wakeup(rounds: int = 500) -> float:
    """Return the median seconds from signaling a blocked thread until that thread runs."""
    signals: queue.SimpleQueue[float | None] = queue.SimpleQueue()
    times: queue.SimpleQueue[float] = queue.SimpleQueue()

    def wait() -> None:
        for start in iter(signals.get, None):
            times.put(time.perf_counter() - start)

    thread = threading.Thread(target=wait)
    thread.start()
    found = []
    try:
        for _ in range(rounds):
            time.sleep(0.001)  # The thread's core must go idle, because a busy host is slow to resume it.
            signals.put(time.perf_counter())
            found.append(times.get())
    finally:
        signals.put(None)
        thread.join()
    return statistics.median(found)


def grpc_round_trip(rounds: int = 500) -> float:
    """Return the median seconds for a round trip on a gRPC stream within one process."""

    def echo(requests: object, context: object) -> object:
        yield from requests  # type: ignore[misc]

    handler = grpc.method_handlers_generic_handler(
        "Limit", {"Echo": grpc.stream_stream_rpc_method_handler(echo)}
    )
    server = grpc.server(futures.ThreadPoolExecutor(4))
    server.add_generic_rpc_handlers((handler,))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    outbox: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    times = []
    with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
        replies = channel.stream_stream("/Limit/Echo")(iter(outbox.get, None))
        for _ in range(rounds):
            start = time.perf_counter()
            outbox.put(bytes(200))
            next(replies)
            times.append(time.perf_counter() - start)
        outbox.put(None)
    server.stop(None).wait()
    return statistics.median(times)
