"""The directory of one snapshot: its name, its meta.json and its removal.

meta.json matches, byte for byte, how Go's encoding/json writes hashicorp/raft's fileSnapshotMeta: one line,
with keys in declaration order and byte strings in base64. ``Peers`` holds the voters' addresses as a msgpack
array for legacy readers, and is the only membership information in version 0.

pyraft appends two keys: ``Lineage``, the checksums of the log up to the snapshot if they are known, and
``MetaCRC``, the CRC-64 of the preceding text. Go ignores unknown keys, and pyraft accepts files without them.
"""

import base64
import json
import os
import re
import shutil
from collections.abc import Sequence
from io import FileIO
from pathlib import Path
from typing import Any, NamedTuple

lazy import msgpack

from ..._util.checksums import crc64
from ..._util.fs import disk_errors, sync_directory
from ...configuration import Configuration, Server, Suffrage
from ...errors import REJOIN, CorruptStoreError
from ..base import SnapshotMeta

MAX_META_BYTES = 64 << 20
"""The size limit for meta.json, which is enough for a cluster of a million servers."""

_LINEAGE = "Lineage"
_META_CRC = "MetaCRC"
_META_CRC_PREFIX = f',"{_META_CRC}":"'.encode()

_MAX_UINT64 = (1 << 64) - 1
_MAX_INT64 = (1 << 63) - 1

# Characters that Go escapes in a string and Python does not: three for HTML and two for JavaScript.
_GO_ESCAPES = str.maketrans({character: f"\\u{ord(character):04x}" for character in "<>&\u2028\u2029"})

META = "meta.json"
STATE = "state.bin"
UNFINISHED = ".tmp"

REMEDY = (
    "The server uses an older snapshot if the log still extends back to it. Otherwise, restore the "
    f"snapshot directory from a backup. {REJOIN}"
)

ID = re.compile(r"[0-9]{1,20}-[0-9]{1,20}-[0-9]{1,20}", re.ASCII)  # term-index-milliseconds


def encode_meta(meta: SnapshotMeta, crc: int) -> bytes:
    """Return the contents of meta.json for ``meta``, given the CRC-64 of the snapshot's data."""
    servers = [
        {"Suffrage": int(server.suffrage), "ID": server.id, "Address": server.address}
        for server in meta.configuration.servers
    ]
    fields = {
        "Version": meta.version,
        "ID": meta.id,
        "Index": meta.index,
        "Term": meta.term,
        "Peers": _base64(_encode_peers(meta.configuration)),
        "Configuration": {"Servers": servers or None},  # Go's nil slice
        "ConfigurationIndex": meta.configuration_index,
        "Size": meta.size,
        "CRC": _base64(crc.to_bytes(8, "big")),
    }
    if meta.lineage:
        fields[_LINEAGE] = _base64(meta.lineage)
    text = json.dumps(fields, ensure_ascii=False, separators=(",", ":"))
    data = text.translate(_GO_ESCAPES).encode().removesuffix(b"}")
    return data + _META_CRC_PREFIX + _base64_of_crc(data).encode() + b'"}\n'


def decode_meta(data: bytes) -> tuple[SnapshotMeta, int]:
    """Parse meta.json, and return the metadata and the CRC-64 of the snapshot's data.

    Raises:
        ValueError: ``data`` is not a valid meta.json of version 0 or 1.
    """
    try:
        fields = json.loads(data.decode())
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    if _META_CRC in _mapping(fields):
        _check_meta_crc(data, fields)
    version = _number(fields, "Version", 1) if "Version" in fields else 0
    index = _number(fields, "Index")
    crc = _bytes(fields, "CRC")
    if len(crc) != 8:
        raise ValueError(f"CRC has {len(crc)} bytes instead of 8")
    if version == 0:
        if "Configuration" in fields:
            raise ValueError("it has a Configuration, but Version is missing or 0")
        configuration, configuration_index = _decode_peers(_bytes(fields, "Peers")), index
    else:
        configuration = _configuration(_field(fields, "Configuration", dict))
        _check_peers(_bytes(fields, "Peers"), configuration)
        configuration_index = _number(fields, "ConfigurationIndex")
    meta = SnapshotMeta(
        id=_field(fields, "ID", str),
        index=index,
        term=_number(fields, "Term"),
        configuration=configuration,
        configuration_index=configuration_index,
        size=_number(fields, "Size", _MAX_INT64),
        version=version,
        lineage=_bytes(fields, _LINEAGE) if _LINEAGE in fields else b"",
    )
    if not meta.id.startswith(f"{meta.term}-{meta.index}-"):
        raise ValueError(f"ID {meta.id!r} does not match Term {meta.term} and Index {meta.index}")
    return meta, int.from_bytes(crc, "big")


def _check_meta_crc(data: bytes, fields: Any) -> None:
    covered, _, _ = data.rpartition(_META_CRC_PREFIX)
    if _field(fields, _META_CRC, str) != _base64_of_crc(covered):
        raise ValueError(
            f"its contents do not match the checksum in {_META_CRC}. If the file was edited on purpose, "
            "remove that key"
        )


def _base64_of_crc(data: bytes) -> str:
    return _base64(crc64(data, 0).to_bytes(8, "big"))


def _configuration(fields: Any) -> Configuration:
    if "Servers" not in fields:
        raise ValueError("Servers is missing")
    if fields["Servers"] is None:
        return Configuration()
    return Configuration(
        tuple(
            Server(
                _field(server, "ID", str),
                _field(server, "Address", str),
                Suffrage(_number(server, "Suffrage", max(Suffrage))),
            )
            for server in _field(fields, "Servers", list)
        )
    )


def _encode_peers(configuration: Configuration) -> bytes:
    addresses = [server.address.encode() for server in configuration.voters]
    packed: bytes = msgpack.packb(addresses or None, use_bin_type=False)
    return packed


def _check_peers(data: bytes, configuration: Configuration) -> None:
    """Check that ``Peers`` agrees with ``Configuration``.

    In a file without ``MetaCRC``, nothing else detects a bit flip in the membership. Only the number of
    voters is compared, because Go's transports may write different addresses to ``Peers``.
    """
    ids = [server.id for server in configuration.servers]
    if len(set(ids)) < len(ids):
        raise ValueError(f"Configuration lists a server twice: {', '.join(ids)}")
    count = len(_decode_peers(data).servers)
    if count != len(configuration.voters):
        raise ValueError(f"Peers lists {count} voters, but Configuration lists {len(configuration.voters)}")


def _decode_peers(data: bytes) -> Configuration:
    try:
        addresses: Any = msgpack.unpackb(data, raw=True)
        texts = [address.decode() for address in addresses or ()]
    except (ValueError, TypeError, AttributeError, msgpack.UnpackException) as error:
        raise ValueError(f"cannot decode Peers: {error!r}") from error
    return Configuration(tuple(Server(text, text) for text in texts))


def _mapping(fields: Any) -> dict[str, Any]:
    if not isinstance(fields, dict):
        raise ValueError(f"expected an object, got {str(fields)[:40]!r}")
    return fields


def _field(fields: Any, key: str, kind: type) -> Any:
    try:
        value = _mapping(fields)[key]
    except KeyError:
        raise ValueError(f"{key} is missing") from None
    if type(value) is not kind:  # Not isinstance(), which would accept a bool as an int.
        raise ValueError(f"{key} must be of type {kind.__name__}, got {str(value)[:40]!r}")
    return value


def _number(fields: Any, key: str, maximum: int = _MAX_UINT64) -> int:
    value: int = _field(fields, key, int)
    if not 0 <= value <= maximum:
        raise ValueError(f"{key} must be between 0 and {maximum}, got {str(value)[:40]}")
    return value


def _bytes(fields: Any, key: str) -> bytes:
    return base64.b64decode(_field(fields, key, str), validate=True)


def _base64(data: bytes) -> str:
    return base64.b64encode(data).decode()


class MetaFile(NamedTuple):
    """The contents of meta.json: the metadata and the CRC-64 of the snapshot's data."""

    meta: SnapshotMeta
    crc: int

    @property
    def sort_key(self) -> tuple[int, int, str]:
        """A key that sorts from oldest to newest.

        As in hashicorp/raft, ties are broken by comparing IDs as strings.
        """
        return self.meta.term, self.meta.index, self.meta.id


def sort_key_from_id(id: str) -> tuple[int, int, str]:
    """Return the sort key of a snapshot from its directory name alone."""
    term, index, _ = id.split("-")
    return int(term), int(index), id


def next_timestamp(taken: Sequence[str], now: int) -> int:
    """Return the timestamp for a new snapshot ID: ``now``, or a later one if ``taken`` requires it.

    The result exceeds every timestamp in ``taken``, even if the clock was set back. It also sorts last as a
    string, even if a clock that was reset to 1970 yields fewer digits.
    """
    width = max(map(len, [str(now), *taken]))
    latest = max((int(digits.ljust(width, "0")) for digits in taken), default=-1)
    return max(now, latest + 1)


def temporary_path(folder: Path) -> Path:
    """Return the temporary path that a snapshot has while it is being written or deleted."""
    return folder.with_name(folder.name + UNFINISHED)


def folders_in(root: Path) -> Sequence[str]:
    with os.scandir(root) as entries:
        return sorted(entry.name for entry in entries if entry.is_dir(follow_symlinks=False))


def read_meta(folder: Path) -> MetaFile:
    """Read and validate the meta.json in ``folder``.

    Raises:
        FileNotFoundError: The directory does not exist.
        CorruptStoreError: meta.json is missing or corrupt, or belongs to another snapshot.
    """
    path = folder / META
    with open_file(path) as file, disk_errors(f"cannot read {path}"):
        size = os.fstat(file.fileno()).st_size
        data = file.readall() if size <= MAX_META_BYTES else b""
    try:
        if size > MAX_META_BYTES:
            raise ValueError(f"it is too large ({size} bytes)")
        meta, crc = decode_meta(data)
        if meta.id != folder.name:
            raise ValueError(f"it belongs to the snapshot {meta.id!r}")
    except ValueError as error:
        raise CorruptStoreError(f"{path} is corrupt: {error}. {REMEDY}.") from error
    return MetaFile(meta, crc)


def open_file(path: Path) -> FileIO:
    """Open a file in a snapshot's directory.

    Raises:
        FileNotFoundError: The directory does not exist.
        CorruptStoreError: The directory exists, but the file does not.
    """
    with disk_errors(f"cannot open {path}"):
        try:
            return FileIO(path)
        except FileNotFoundError:
            exists = path.parent.is_dir()
    if not exists:
        raise FileNotFoundError(path.parent)
    raise CorruptStoreError(f"{path} is missing. {REMEDY}.")


def drop(folder: Path) -> None:
    """Delete a complete snapshot.

    The directory is renamed first, so that a crash cannot leave a partly deleted snapshot under its final
    name.
    """
    temporary = temporary_path(folder)
    try:
        os.rename(folder, temporary)
    except FileNotFoundError:
        return  # Another thread deleted it first.
    sync_directory(folder.parent)
    shutil.rmtree(temporary)
