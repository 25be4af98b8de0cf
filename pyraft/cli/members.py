"""The ``status`` and ``members`` commands."""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Any
from urllib.parse import quote

from .cluster import Cluster, checked_text
from .exit_codes import DONE, NO, NOT_APPLIED, UNKNOWN, USAGE, End
from .output import printable, say, say_json, say_table, tell

_CATCH_UP_SECONDS = 30.0
"""Long enough for the leader to give up on an unreachable server (ten election timeouts) and report the
reason.
"""


def status(options: Namespace) -> int:
    """Print a row for each member, and any warnings on stderr.

    Exit with 1 if the cluster cannot accept writes.
    """
    try:
        found = Cluster(options).get_json("/v1/status")
    except End as end:
        if end.code != NOT_APPLIED:
            raise
        if options.json:
            say_json({"leader": None, "healthy": False, "members": [], "error": str(end)})
        raise End(NO, str(end)) from end
    if options.json:
        say_json(found)
    else:
        _say_status(found)
    for member in found["members"]:
        for warning in member.get("warnings", ()):
            tell(printable(f"pyraft: warning from {member['id']}: {warning}"), sys.stderr)
    return DONE if found["healthy"] else NO


def _say_status(found: dict[str, Any]) -> None:
    last = max((member.get("last_index", 0) for member in found["members"]), default=0)
    say_table(
        (
            "ID",
            "ROLE",
            "TERM",
            "LOG",
            "BEHIND",
            "HEARD",
            "WRITE",
            "LATE",
            "CLIENTS",
            "MEMBERS",
            "PID",
            "VERSION",
        ),
        [_row(member, last) for member in found["members"]],
    )
    wrong = found.get("wrong", ())  # Older servers report neither this field nor a headline.
    if wrong or not found["healthy"] or any(member["answers"] is None for member in found["members"]):
        say(
            printable(
                found.get(
                    "headline", "the cluster is degraded" if found["healthy"] else "the cluster has no leader"
                )
            )
        )
    for text in wrong:
        say(f"- {printable(text)}")


def _row(member: dict[str, Any], last: int) -> list[object]:
    if not member["answers"]:
        role = "no answer" if member["answers"] is False else "unknown"
        return [member["id"], role, *(None,) * 7, member["address"], None, None]
    role = member["role"] if member["suffrage"] == "voter" else f"{member['role']}, {member['suffrage']}"
    heard = member.get("heard")
    return [
        member["id"],
        role,
        member["term"],
        member["last_index"],
        last - member["applied_index"],
        None if heard is None else f"{heard:.1f} s",
        _milliseconds(member.get("write")),
        _milliseconds(member.get("late")),
        member.get("clients"),
        member["address"],
        member.get("pid"),
        member.get("version"),
    ]


def _milliseconds(seconds: float | None) -> str | None:
    """Format a duration, which is None if the server is too old to report it."""
    return None if seconds is None else f"{1000 * seconds:.1f} ms"


def list_members(options: Namespace) -> int:
    members = Cluster(options).get_json("/v1/members")["members"]
    if options.json:
        for member in members:
            say_json(member)
    else:
        say_table(
            ("ID", "SUFFRAGE", "ADDRESS", "CLIENTS"),
            [(one["id"], one["suffrage"], one["address"], one.get("clients")) for one in members],
        )
    return DONE


def add(options: Namespace) -> int:
    return _change(options, "PUT", "" if options.vote else "?vote=false", options.address, _CATCH_UP_SECONDS)


def move(options: Namespace) -> int:
    """Change a member's address without changing its suffrage."""
    member = _find(options)
    return _change(options, "PUT", "" if member["suffrage"] == "voter" else "?vote=false", options.address)


def promote(options: Namespace) -> int:
    return _change(options, "PUT", "", _find(options)["address"], _CATCH_UP_SECONDS)


def demote(options: Namespace) -> int:
    return _change(options, "PUT", "?vote=false", _find(options)["address"])


def remove(options: Namespace) -> int:
    return _change(options, "DELETE")


def lead(options: Namespace) -> int:
    return _change(options, "POST", "/lead")


def _find(options: Namespace) -> dict[str, Any]:
    members: list[dict[str, Any]] = Cluster(options).get_json("/v1/members")["members"]
    found = next((member for member in members if member["id"] == options.id), None)
    if found is None:
        raise End(NO, f"there is no member {options.id!r}")
    return found


def _change(options: Namespace, method: str, rest: str = "", address: str = "", patience: float = 0.0) -> int:
    if not options.id:
        raise End(USAGE, "ID must not be empty")
    path = f"/v1/members/{quote(checked_text('the id', options.id), safe='')}{rest}"
    checked_text("the address", address)
    patience = 0.0 if options.timeout else patience  # An explicit --timeout takes precedence.
    try:
        Cluster(options).ask(method, path, address.encode(), patience=patience)
    except End as end:
        if end.code != UNKNOWN:
            raise
        raise End(UNKNOWN, f"{end}. Run `pyraft members` to check whether the change was applied") from end
    if options.json:
        say_json({"id": options.id, "done": True})
    else:
        say(f"{options.id}: done")
    return DONE
