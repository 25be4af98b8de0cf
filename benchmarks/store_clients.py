"""Generate load with pyraft's ``Client`` or with aetcd, for the Python client cases in stores.py.

The JSON argument and the output are the same as those of the Go load generator in go_stores/.
"""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from pyraft import Client

VALUE = b"0123456789" * 10
_GRACE_SECONDS = 60  # for set-up, and for the requests that are in flight at the end
_LEASE_SECONDS = 86_400  # longer than any run, so that the lease needs no keepalive

Request = Callable[[str], Awaitable[Any]]
"""A function that sends one request for a key."""


@asynccontextmanager
async def connect_pyraft(server: str) -> AsyncIterator[dict[str, Request]]:
    """Connect to pyraft, and yield the requests by case name."""
    async with Client(server) as client:

        async def lock(key: str) -> None:
            async with client.lock(f"lock/{key}"):
                pass

        yield {
            "client-put": lambda key: client.put(key, VALUE),
            "client-get": client.get,
            "client-lock": lock,
        }


@asynccontextmanager
async def connect_etcd(server: str) -> AsyncIterator[dict[str, Request]]:
    """Connect to etcd, and yield the requests by case name."""
    import aetcd

    host, _, port = server.rpartition(":")
    async with aetcd.Client(host, int(port), options={"grpc.enable_http_proxy": 0}) as client:
        lease = await client.lease(_LEASE_SECONDS)
        operations = client.transactions

        async def lock(key: str) -> None:
            # aetcd's own lock creates a lease each time, which is a third commit. Client needs only two.
            name = f"lock/{key}".encode()
            is_acquired, _ = await client.transaction(
                [operations.create(name) == 0], [operations.put(name, b"", lease.id)], []
            )
            if not is_acquired:
                raise RuntimeError(f"failed to acquire {name!r}: the lock is already held")
            await client.delete(name)

        yield {
            "client-put": lambda key: client.put(key.encode(), VALUE),
            "client-get": lambda key: client.get(key.encode()),
            "client-lock": lock,
        }


async def repeat(request: Request, keys: list[str], warm_up: float, seconds: float) -> list[float]:
    """Keep one request in flight for each key, and return the latencies in the measured period."""
    begin = time.monotonic() + warm_up
    end = begin + seconds
    times = []

    async def send(key: str) -> None:
        while (began := time.monotonic()) < end:
            await request(key)
            if begin < (now := time.monotonic()) < end:
                times.append(now - began)

    async def mark() -> None:
        for moment in (begin, end):
            await asyncio.sleep(moment - time.monotonic())
            print("mark", flush=True)

    await asyncio.gather(mark(), *map(send, keys))
    return times


async def run(spec: dict[str, Any]) -> dict[str, float]:
    """Run the load that ``spec`` describes, and return its metrics."""
    connect = connect_etcd if spec["Kind"] == "etcd" else connect_pyraft
    keys = [f"bench/{number}" for number in range(spec["Clients"])]
    warm_up, seconds = spec["WarmUp"], spec["Seconds"]
    async with asyncio.timeout(warm_up + seconds + _GRACE_SECONDS), connect(spec["Server"]) as requests:
        await asyncio.gather(*map(requests["client-put"], keys))
        times = sorted(await repeat(requests[spec["Work"]], keys, warm_up, seconds))
    if not times:
        raise SystemExit("no request completed")
    return {
        "count": len(times),
        "per_second": len(times) / seconds,
        "p50_us": 1e6 * times[len(times) // 2],
        "p99_us": 1e6 * times[len(times) * 99 // 100],
    }


if __name__ == "__main__":
    print(json.dumps(asyncio.run(run(json.loads(sys.argv[1])))))
