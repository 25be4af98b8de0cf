"""Loopback relays between server processes, which let tests partition the network.

Each server advertises the address of a relay that forwards to its real port. The relay identifies the dialing
process through /proc (Linux only), so the servers need no support for this. As in a real partition,
connections stay open but carry no data. Data sent during the partition arrives once it heals.
"""

import asyncio
import os
import socket
import struct
import threading
from contextlib import suppress
from pathlib import Path

from tests.support.ports import free_ports

LOOPBACK = "127.0.0.1"
_CHUNK_BYTES = 256 * 1024


class Links:
    """Relays for any number of servers, run on one thread. Call the methods from other threads."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="links", daemon=True)
        self._thread.start()
        self._pids: dict[str, int] = {}
        self._groups: dict[str, int] = {}  # Server ID -> partition. Unlisted servers are in partition 0.
        self._changed = asyncio.Event()
        self._pumps: set[asyncio.Task[None]] = set()
        self._servers: list[asyncio.Server] = []

    def __enter__(self) -> Links:
        return self

    def __exit__(self, *_: object) -> None:
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result(20)
        asyncio.run_coroutine_threadsafe(self._loop.shutdown_default_executor(), self._loop).result(20)
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(20)
        self._loop.close()

    def add(self, id: str) -> tuple[str, str]:
        """Create a relay for server ``id``, and return the server's bind and advertised addresses."""
        (port,) = free_ports(1)
        relay = asyncio.run_coroutine_threadsafe(self._relay(id, port), self._loop).result(20)
        return f"{LOOPBACK}:{port}", f"{LOOPBACK}:{relay}"

    def runs_as(self, id: str, pid: int) -> None:
        """Attribute the connections of process ``pid`` to server ``id``."""
        self._pids[id] = pid

    def partition(self, *ids: str) -> None:
        """Partition ``ids`` from all other servers. They can still reach each other."""
        self._set_groups(dict.fromkeys(ids, 1))

    def heal(self) -> None:
        self._set_groups({})

    def _set_groups(self, groups: dict[str, int]) -> None:
        def change() -> None:
            self._groups = groups
            self._changed.set()
            self._changed = asyncio.Event()

        self._loop.call_soon_threadsafe(change)

    # The methods below run on the event loop thread.

    async def _end(self) -> None:
        for server in self._servers:
            server.close()
        for pump in list(self._pumps):
            pump.cancel()
        await asyncio.gather(*self._pumps, return_exceptions=True)

    async def _relay(self, id: str, port: int) -> int:
        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.current_task()
            assert task is not None
            self._pumps.add(task)
            try:
                await self._carry(id, port, reader, writer)
            except asyncio.CancelledError:
                pass  # The relays are shutting down.
            finally:
                self._pumps.discard(task)
                writer.close()

        server = await asyncio.start_server(accepted, LOOPBACK, 0, limit=_CHUNK_BYTES)
        self._servers.append(server)
        return int(server.sockets[0].getsockname()[1])

    async def _carry(
        self, id: str, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        ports = writer.get_extra_info("peername")[1], writer.get_extra_info("sockname")[1]
        # With many sockets on the machine, the search takes long enough to stall every other connection.
        dialer = await asyncio.to_thread(self._owner, *ports)
        await self._wait_connected(dialer, id)
        try:
            onward, outward = await asyncio.open_connection(LOOPBACK, port, limit=_CHUNK_BYTES)
        except OSError:
            return  # The target is down, so the dialer sees its connection closed.
        for each in (writer, outward):
            each.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            await asyncio.gather(
                self._pump(dialer, id, reader, outward), self._pump(id, dialer, onward, writer)
            )
        finally:
            outward.close()

    async def _pump(
        self,
        source: str | None,
        target: str | None,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(_CHUNK_BYTES):
                await self._wait_connected(source, target)
                writer.write(data)
                await writer.drain()
        await self._wait_connected(source, target)
        with suppress(OSError):
            writer.write_eof()

    async def _wait_connected(self, source: str | None, target: str | None) -> None:
        while self._groups.get(source or "", 0) != self._groups.get(target or "", 0):
            await self._changed.wait()

    def _owner(self, port: int, listener: int) -> str | None:
        """Return the server that owns the loopback connection from ``port`` to ``listener``, or None."""
        inode = _inode(port, listener)
        for id, pid in self._pids.copy().items():
            with suppress(OSError):
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    with suppress(OSError):
                        if inode and os.readlink(descriptor) == f"socket:[{inode}]":
                            return id
        return None


def _inode(local: int, remote: int) -> str | None:
    here = struct.unpack("=I", socket.inet_aton(LOOPBACK))[0]
    ends = (f"{here:08X}:{local:04X}", f"{here:08X}:{remote:04X}")
    # Dual-stack sockets are listed in a separate table, with IPv4-mapped addresses.
    for table, before in (("tcp", ""), ("tcp6", "0000000000000000FFFF0000")):
        with suppress(OSError):
            text = Path(f"/proc/net/{table}").read_text()
            if rest := text.partition(f": {before}{ends[0]} {before}{ends[1]} ")[2]:
                return rest.split(maxsplit=7)[6]
    return None
