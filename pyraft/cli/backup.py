"""The ``backup`` and ``restore`` commands, which copy a running cluster's state to a file and back."""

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
"""A server may need minutes to write or load a state of many gigabytes."""
_CODES = CODES | {307: NOT_APPLIED, 404: USAGE, 422: DAMAGED}
"""The exit codes of a restore. 307: the leader has changed; 404: the server is too old; 422: the backup is
corrupt.
"""


def backup(options: Namespace) -> int:
    """Download a backup. The file appears only once it is complete and verified."""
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
        say(f"{printable(options.file)}: {_described(meta)}; verified and synced to disk")
    return DONE


def _check_target(path: str) -> None:
    """Validate the destination before requesting a download that may be gigabytes long."""
    if path == "-" or (os.path.exists(path) and not os.path.isfile(path)):
        raise End(
            USAGE,
            f"{printable(path)!r} is not a regular file, which a backup needs because it is renamed into "
            "place once complete. Write to a file, then copy or compress it",
        )
    folder = os.path.dirname(os.path.abspath(path))
    if not os.path.isdir(folder):
        raise End(USAGE, f"directory {printable(folder)!r} does not exist; create it first")


def restore(options: Namespace) -> int:
    """Replace the state of the entire cluster with a backup."""
    meta = _check(options.file)
    servers = Cluster(options)
    cluster, place = servers.leader()
    id = cluster["leader"]
    members = [f"{one['id']} at {one['address']}" for one in cluster["members"]]
    last = max(one.get("commit_index", 0) for one in cluster["members"])
    confirm(
        options,
        f"{printable(options.file)} is intact: {_described(meta)}.\nThe restore replaces all data in the "
        f"cluster of {printable(', '.join(members))}, which has committed {last} entries. The membership "
        "does not change. To be able to undo the restore, take a backup "
        f"first.{_versions_differ(cluster['members'])}",
        "Replace the data?",
    )
    size = os.path.getsize(options.file)
    with open(options.file, "rb") as file, Progress("restore", size) as progress:
        answer = servers.upload(place, "/v1/backup", progress.reading(file), size, _SILENCE_SECONDS)
    if answer.status >= 300:
        raise End(code_of(answer.status, _CODES), reason_of(answer))
    if options.json:
        say_json({"file": options.file, "index": meta.index, "bytes": meta.size, "leader": id})
    else:
        say("done: a quorum has the restored state, and the remaining members will catch up")
    return DONE


def check_file(options: Namespace) -> int:
    """Run ``check`` on a backup file, without contacting a server."""
    meta = _check(options.directory)
    if options.json:
        say_json({"index": meta.index, "term": meta.term, "bytes": meta.size, "damage": []})
    else:
        say(f"{printable(options.directory)} is intact: {_described(meta)}")
    return DONE


def _versions_differ(members: list[dict[str, Any]]) -> str:
    """Return a warning if an upgrade is in progress, because only the leader checks that it can read the
    backup.
    """
    versions = sorted({str(one["version"]) for one in members if one.get("version")})
    if len(versions) < 2:
        return ""
    return (
        f"\nThe members run different versions ({printable(', '.join(versions))}). A member that is too old "
        "for this backup will stop, and must be upgraded before it can restart. Consider finishing the "
        "upgrade first."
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
            f"{printable(path)} is a directory, but a backup is a file written by `pyraft backup`. To back "
            "up a server's data directory, start that server (after `pyraft recover` if it must run alone) "
            "and run `pyraft backup` against it",
        ) from error
    except OSError as error:
        raise End(USAGE, f"failed to read {printable(path)}: {error.strerror}") from error


def _described(meta: SnapshotMeta) -> str:
    members = printable(members_text(meta.configuration))
    return f"the state after entry {meta.index}, {size_of(meta.size)}, from the cluster of {members}"
