"""Backups on their way out of the cluster and back in: any size, a few pieces in memory.

What comes in is kept in a file without a name until all of it is there, so that a slow client holds up nobody
but himself, and a killed server leaves nothing behind.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncGenerator
from contextlib import suppress
from math import inf
from tempfile import TemporaryFile, gettempdir
from typing import TYPE_CHECKING, BinaryIO, cast
from urllib.parse import quote

from ..._addresses import reachable
from ...errors import (
    ConfigError,
    NothingNewToSnapshotError,
    NotLeaderError,
    RaftError,
    SnapshotFailedError,
    StorageError,
    StoreFullError,
)
from ...futures import RaftFuture, SnapshotFuture
from ...snapshots.backup_file import backup_bytes, backup_pieces
from ...snapshots.base import SnapshotMeta
from .messages import Answer, Refusal, Request, in_json

if TYPE_CHECKING:
    from ..gateway.gateway import Gateway

MOST_TRANSFERS = 4
_PIECE_BYTES = 512 * 1024
_SPARE_BYTES = 256 * 1024 * 1024
"""Of the disk that a backup may not take: the log needs room to go on."""
_LONGEST_RESTORE = 3600.0


class Transfers:
    """Those of one server.  In its loop."""

    def __init__(self, directory: str | None = None, spare_bytes: int = _SPARE_BYTES) -> None:
        """Prepare.

        Args:
            directory: where a backup is kept while it comes in; None = where the system has temporary files.
            spare_bytes: so much of that disk stays free.
        """
        self._directory = directory
        self._spare_bytes = spare_bytes
        self._count = 0

    async def snapshot(self, gateway: Gateway, request: Request) -> Answer:
        """Take a snapshot; answer what it covers."""
        taken = gateway.raft.snapshot()
        meta = await _taken(taken)
        return in_json(200, {"index": meta.index, "term": meta.term, "bytes": meta.size})

    async def send(self, gateway: Gateway, request: Request) -> Answer:
        """A backup that has all that was acknowledged ``max_age`` seconds ago."""
        if request.method == "HEAD":
            raise Refusal(405, "ask with GET: a backup is made for who reads it", {"allow": "GET, PUT"})
        self._check_room()
        await gateway.refresh(request.seconds("max_age", 0.0, inf), request.timeout)
        taken = gateway.raft.snapshot()
        meta = await _taken(taken)
        state = await asyncio.to_thread(taken.open)
        name = f"pyraft-{meta.term}-{meta.index}.backup"
        headers = {
            "content-type": "application/octet-stream",
            "content-length": str(backup_bytes(meta)),
            "content-disposition": f'attachment; filename="{name}"',
        }
        return Answer(200, b"", headers, self._pieces(meta, state))

    async def _pieces(self, meta: SnapshotMeta, state: BinaryIO) -> AsyncGenerator[bytes, None]:
        with state:
            self._check_room()  # others may have begun since
            self._count += 1
            try:
                pieces = backup_pieces(meta, state)
                while piece := await asyncio.to_thread(next, pieces, b""):
                    yield piece
            finally:
                self._count -= 1

    async def take(self, gateway: Gateway, request: Request) -> Answer:
        """Replace the state of the cluster by the backup in the body.  On the leader; others name it."""
        patience = request.seconds("timeout", _LONGEST_RESTORE, _LONGEST_RESTORE)
        await _check_leads(gateway, request)
        self._check_room()
        self._count += 1
        try:
            await self._restore(gateway, request, patience)
        finally:
            self._count -= 1
        return Answer(204)

    async def _restore(self, gateway: Gateway, request: Request, patience: float) -> None:
        file = await asyncio.to_thread(self._new_file)
        restored: RaftFuture[None] | None = None
        try:
            await self._receive(request, file)
            file.seek(0)
            restored = gateway.raft.restore(file, timeout=patience)
            await restored
        except NotLeaderError:
            await _check_leads(gateway, request)
            raise
        except SnapshotFailedError as error:
            raise Refusal(422, str(error)) from error
        except StoreFullError as error:
            raise Refusal(507, str(error)) from error
        except ConfigError as error:  # another one is under way, or a change of members: it may be sent again
            raise Refusal(503, f"{error}. Nothing was changed", {"retry-after": "1"}) from error
        finally:
            if restored is None:
                file.close()
            else:  # the server may still read it when nobody waits any more
                restored.add_done_callback(lambda _: file.close())

    def _new_file(self) -> BinaryIO:
        try:
            return cast(BinaryIO, TemporaryFile(dir=self._directory))
        except OSError as error:
            raise _not_kept(error) from error

    async def _receive(self, request: Request, file: BinaryIO) -> None:
        """Keep the body in ``file``, if the disk has room for it twice: there, and as a snapshot."""
        announced = request.header("content-length") or "0"
        size = int(announced) if announced.isdecimal() and len(announced) < 20 else 0
        await asyncio.to_thread(self._check_disk, 2 * size)
        gathered, written = bytearray(), 0
        while not request.is_whole:
            gathered += await request.next_piece()
            if len(gathered) >= _PIECE_BYTES or request.is_whole:
                written += len(gathered)
                await asyncio.to_thread(self._check_disk, len(gathered) + written)
                await asyncio.to_thread(_write, file, bytes(gathered))
                gathered.clear()

    def _check_disk(self, wanted: int) -> None:
        with suppress(FileNotFoundError):  # whoever writes there says more about it
            free = shutil.disk_usage(self._directory or gettempdir()).free
            if free < wanted + self._spare_bytes:
                raise Refusal(
                    507,
                    f"the disk has {free} bytes free, and this backup would leave the log too little room: make some, "
                    f"or let a member lead that has more. Nothing was changed",
                    {"connection": "close"},
                )

    def _check_room(self) -> None:
        if self._count >= MOST_TRANSFERS:
            raise Refusal(
                503,
                f"{MOST_TRANSFERS} backups are on their way here: ask another member, or later",
                {"retry-after": "5", "connection": "close"},
            )


def _write(file: BinaryIO, data: bytes) -> None:
    try:
        file.write(data)
        file.flush()
    except OSError as error:
        raise _not_kept(error) from error


def _not_kept(error: OSError) -> Refusal:
    return Refusal(
        507, f"the backup could not be kept: {error}. Nothing was changed", {"connection": "close"}
    )


async def _taken(taken: SnapshotFuture) -> SnapshotMeta:
    try:
        return await taken
    except NothingNewToSnapshotError as error:
        raise Refusal(409, f"there is nothing to back up yet: {error}") from error
    except (SnapshotFailedError, StorageError) as error:
        raise Refusal(503, str(error), {"retry-after": "5"}) from error


async def _check_leads(gateway: Gateway, request: Request) -> None:
    """Raise Refusal, with the way to the leader, unless this server leads."""
    status = gateway.raft.status()
    if status.leader_id == status.id:
        return
    if status.leader_id is None:
        raise Refusal(503, "nobody leads: nothing was changed", {"retry-after": "1", "connection": "close"})
    headers, place = {"connection": "close"}, None
    with suppress(RaftError, KeyError):
        about = await gateway.who(status.leader_id)
        place = reachable(about["clients"], status.leader_address or "")
        headers["location"] = f"{request.scheme}://{quote(place, safe=':[]')}/v1/backup"
    where = "" if place is None else f", which clients reach at {place}"
    raise Refusal(
        307 if place else 503,
        f"{status.leader_id} leads{where}: send the backup there. Nothing was changed",
        headers,
        leader=status.leader_id,
    )
