"""Stream backups of any size to and from clients, with only a few chunks in memory.

An upload is spooled to an unnamed temporary file before the restore starts. A slow client therefore does not
block the cluster, and a killed server leaves no file behind.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncGenerator
from contextlib import suppress
from math import inf
from tempfile import TemporaryFile, gettempdir
from typing import BinaryIO, cast
from urllib.parse import quote

from ..._addresses import client_address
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
from ..gateway.gateway import Gateway
from .messages import HttpError, Request, Response, json_response

MAX_TRANSFERS = 4
_CHUNK_BYTES = 512 * 1024
_SPARE_BYTES = 256 * 1024 * 1024
"""Disk space that an upload must leave free, so that the log can keep growing."""
_MAX_RESTORE_SECONDS = 3600.0


class BackupStreams:
    """The backup downloads and uploads of one server. Its methods run on the server's event loop."""

    def __init__(self, directory: str | None = None, spare_bytes: int = _SPARE_BYTES) -> None:
        """Configure where uploads are spooled.

        Args:
            directory: The directory for uploads. Defaults to the system's temporary directory.
            spare_bytes: The disk space that must remain free in that directory.
        """
        self._directory = directory
        self._spare_bytes = spare_bytes
        self._count = 0

    async def snapshot(self, gateway: Gateway, request: Request) -> Response:
        """Take a snapshot, and respond with its index, term and size."""
        future = gateway.raft.snapshot()
        meta = await _await_snapshot(future)
        return json_response(200, {"index": meta.index, "term": meta.term, "bytes": meta.size})

    async def download(self, gateway: Gateway, request: Request) -> Response:
        """Respond with a backup that contains every write acknowledged at least ``max_age`` seconds ago."""
        if request.method == "HEAD":
            raise HttpError(
                405,
                "HEAD is not supported because each request creates a backup: use GET",
                {"allow": "GET, PUT"},
            )
        self._check_capacity()
        await gateway.refresh(request.seconds("max_age", 0.0, inf), request.timeout)
        future = gateway.raft.snapshot()
        meta = await _await_snapshot(future)
        state = await asyncio.to_thread(future.open)
        name = f"pyraft-{meta.term}-{meta.index}.backup"
        headers = {
            "content-type": "application/octet-stream",
            "content-length": str(backup_bytes(meta)),
            "content-disposition": f'attachment; filename="{name}"',
        }
        return Response(200, b"", headers, self._chunks(meta, state))

    async def _chunks(self, meta: SnapshotMeta, state: BinaryIO) -> AsyncGenerator[bytes, None]:
        with state:
            self._check_capacity()  # Other transfers may have started since the first check.
            self._count += 1
            try:
                chunks = backup_pieces(meta, state)
                while chunk := await asyncio.to_thread(next, chunks, b""):
                    yield chunk
            finally:
                self._count -= 1

    async def restore(self, gateway: Gateway, request: Request) -> Response:
        """Replace the cluster's state with the backup in the request body. A follower redirects to the
        leader.
        """
        timeout = request.seconds("timeout", _MAX_RESTORE_SECONDS, _MAX_RESTORE_SECONDS)
        await _require_leader(gateway, request)
        self._check_capacity()
        self._count += 1
        try:
            await self._restore(gateway, request, timeout)
        finally:
            self._count -= 1
        return Response(204)

    async def _restore(self, gateway: Gateway, request: Request, timeout: float) -> None:
        file = await asyncio.to_thread(self._new_file)
        restored: RaftFuture[None] | None = None
        try:
            await self._receive(request, file)
            file.seek(0)
            restored = gateway.raft.restore(file, timeout=timeout)
            await restored
        except NotLeaderError:
            await _require_leader(gateway, request)
            raise
        except SnapshotFailedError as error:
            raise HttpError(422, str(error)) from error
        except StoreFullError as error:
            raise HttpError(507, str(error)) from error
        # Another restore or a membership change is in progress, so the client may retry.
        except ConfigError as error:
            raise HttpError(503, f"{error}. Nothing was changed", {"retry-after": "1"}) from error
        finally:
            if restored is None:
                file.close()
            else:  # The Raft server may still be reading the file after the request is canceled.
                restored.add_done_callback(lambda _: file.close())

    def _new_file(self) -> BinaryIO:
        try:
            return cast(BinaryIO, TemporaryFile(dir=self._directory))
        except OSError as error:
            raise _spool_error(error) from error

    async def _receive(self, request: Request, file: BinaryIO) -> None:
        """Write the request body to ``file``.

        The disk must have space for the backup twice: once in ``file`` and once as a snapshot.
        """
        content_length = request.header("content-length") or "0"
        size = int(content_length) if content_length.isdecimal() and len(content_length) < 20 else 0
        await asyncio.to_thread(self._check_disk, 2 * size)
        buffer, written = bytearray(), 0
        while not request.is_complete:
            buffer += await request.next_chunk()
            if len(buffer) >= _CHUNK_BYTES or request.is_complete:
                written += len(buffer)
                await asyncio.to_thread(self._check_disk, len(buffer) + written)
                await asyncio.to_thread(_write, file, bytes(buffer))
                buffer.clear()

    def _check_disk(self, needed_bytes: int) -> None:
        with suppress(FileNotFoundError):  # A missing directory is reported when the file is written.
            free = shutil.disk_usage(self._directory or gettempdir()).free
            if free < needed_bytes + self._spare_bytes:
                raise HttpError(
                    507,
                    f"not enough disk space for this backup and the log ({free} bytes free). Nothing was "
                    "changed. Free some space, or transfer leadership to a member that has more",
                    {"connection": "close"},
                )

    def _check_capacity(self) -> None:
        if self._count >= MAX_TRANSFERS:
            raise HttpError(
                503,
                f"this member already has {MAX_TRANSFERS} backup transfers in progress; use another member "
                "or retry later",
                {"retry-after": "5", "connection": "close"},
            )


def _write(file: BinaryIO, data: bytes) -> None:
    try:
        file.write(data)
        file.flush()
    except OSError as error:
        raise _spool_error(error) from error


def _spool_error(error: OSError) -> HttpError:
    return HttpError(
        507, f"failed to store the uploaded backup: {error}. Nothing was changed", {"connection": "close"}
    )


async def _await_snapshot(future: SnapshotFuture) -> SnapshotMeta:
    try:
        return await future
    except NothingNewToSnapshotError as error:
        raise HttpError(409, f"there is nothing to back up yet: {error}") from error
    except (SnapshotFailedError, StorageError) as error:
        raise HttpError(503, str(error), {"retry-after": "5"}) from error


async def _require_leader(gateway: Gateway, request: Request) -> None:
    """Raise ``HttpError``, with a redirect to the leader if possible, unless this server is the leader."""
    status = gateway.raft.status()
    if status.leader_id == status.id:
        return
    if status.leader_id is None:
        raise HttpError(
            503, "the cluster has no leader. Nothing was changed", {"retry-after": "1", "connection": "close"}
        )
    headers, address = {"connection": "close"}, None
    with suppress(RaftError, KeyError):
        description = await gateway.who(status.leader_id)
        address = client_address(description["clients"], status.leader_address or "")
        headers["location"] = f"{request.scheme}://{quote(address, safe=':[]')}/v1/backup"
    hint = "" if address is None else f" (client address {address})"
    raise HttpError(
        307 if address else 503,
        f"the leader is {status.leader_id}{hint}: send the backup there. Nothing was changed",
        headers,
        leader=status.leader_id,
    )
