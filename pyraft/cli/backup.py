"""``backup`` and ``restore``: the state of a running cluster, to one file and back."""

from __future__ import annotations

import os
from argparse import Namespace
from typing import Any
from urllib.parse import urlencode

from ..client.http.retry import reason_of
from ..errors import ConfigError, SnapshotFailedError
from ..snapshots.backup_file import check_backup, read_backup, save_backup
from ..snapshots.base import SnapshotMeta
from .cluster import CODES, Cluster, code_of
from .entries import members_text
from .exit_codes import DAMAGED, DONE, NOT_APPLIED, USAGE, End
from .output import Progress, confirm, printable, say, say_json, size_of

_SILENCE_SECONDS = 600.0
"""A state of many gigabytes takes a while to write, and to read."""
_CODES = CODES | {307: NOT_APPLIED, 404: USAGE, 422: DAMAGED}
"""Of a restore: another one leads; the server is too old; the backup is damaged."""


def backup(options: Namespace) -> int:
    """Write the file, whole and checked or not at all."""
    _check_target(options.file)
    path = f"/v1/backup?{urlencode({'max_age': options.max_age, 'timeout': options.timeout})}"
    with (
        Cluster(options).download(path, _SILENCE_SECONDS) as response,
        Progress("backup", int(response.headers["content-length"] or 0)) as progress,
    ):
        try:
            meta, state = read_backup(progress.reading(response))
            save_backup(meta, state, options.file)
        except SnapshotFailedError as error:
            raise End(NOT_APPLIED, str(error)) from error
        except ConfigError as error:
            raise End(USAGE, str(error)) from error
    if options.json:
        say_json({"file": options.file, "index": meta.index, "term": meta.term, "bytes": meta.size})
    else:
        say(f"{printable(options.file)}: {_described(meta)}; checked, and on the disk")
    return DONE


def _check_target(path: str) -> None:
    """Before a server is asked for what may be gigabytes."""
    if path == "-" or (os.path.exists(path) and not os.path.isfile(path)):
        raise End(
            USAGE,
            f"a backup goes into a file, which has its name once it is whole, and {printable(path)!r} is none: name "
            f"one, and copy or compress it then",
        )
    folder = os.path.dirname(os.path.abspath(path))
    if not os.path.isdir(folder):
        raise End(USAGE, f"there is no directory {printable(folder)!r} for the backup: make it first")


def restore(options: Namespace) -> int:
    """Replace the state of the whole cluster."""
    meta = _check(options.file)
    servers = Cluster(options)
    cluster, place = servers.leader()
    id = cluster["leader"]
    members = [f"{one['id']} at {one['address']}" for one in cluster["members"]]
    last = max(one.get("commit_index", 0) for one in cluster["members"])
    confirm(
        options,
        f"{printable(options.file)} is whole: {_described(meta)}.\nIt replaces everything that the cluster of "
        f"{printable(', '.join(members))} holds now, after {last} entries. These members stay. The only way "
        f"back is a backup that you take first.{_versions_differ(cluster['members'])}",
        "Replace it?",
    )
    size = os.path.getsize(options.file)
    with open(options.file, "rb") as file, Progress("restore", size) as progress:
        answer = servers.upload(place, "/v1/backup", progress.reading(file), size, _SILENCE_SECONDS)
    if answer.status >= 300:
        raise End(code_of(answer.status, _CODES), reason_of(answer))
    if options.json:
        say_json({"file": options.file, "index": meta.index, "bytes": meta.size, "leader": id})
    else:
        say("done: a majority has it, and the others get it")
    return DONE


def check_file(options: Namespace) -> int:
    """``check`` for a backup; no server is asked."""
    meta = _check(options.directory)
    if options.json:
        say_json({"index": meta.index, "term": meta.term, "bytes": meta.size, "damage": []})
    else:
        say(f"{printable(options.directory)} is whole: {_described(meta)}")
    return DONE


def _versions_differ(members: list[dict[str, Any]]) -> str:
    """A warning in the middle of an upgrade: the leader alone tries whether it can read the backup."""
    versions = sorted({str(one["version"]) for one in members if one.get("version")})
    if len(versions) < 2:
        return ""
    return (
        f"\nThe members run different versions ({printable(', '.join(versions))}): one that is too old for this backup "
        f"stops, and needs the new version to start again. It is better to finish the upgrade first."
    )


def _check(path: str) -> SnapshotMeta:
    try:
        with open(path, "rb") as file, Progress("check", os.path.getsize(path)) as progress:
            return check_backup(progress.reading(file))
    except SnapshotFailedError as error:
        raise End(DAMAGED, f"{printable(path)}: {error}") from error
    except IsADirectoryError as error:
        raise End(
            USAGE,
            f"{printable(path)} is a directory, and a backup is the file that `pyraft backup` has written. "
            f"A server's own directory is none: start that server with it, also alone after `pyraft recover`, and take "
            f"one there",
        ) from error
    except OSError as error:
        raise End(USAGE, f"{printable(path)} cannot be read: {error.strerror}") from error


def _described(meta: SnapshotMeta) -> str:
    members = printable(members_text(meta.configuration))
    return f"the state after entry {meta.index}, {size_of(meta.size)}, of the cluster of {members}"
