"""The ``get``, ``put``, ``delete``, ``add``, ``list`` and ``watch`` commands."""

from __future__ import annotations

import sys
from argparse import Namespace
from typing import Any
from urllib.parse import urlencode

from ..client.http.transport import Reply
from ..config import LARGEST_MESSAGE_BYTES
from .cluster import Cluster, checked_text, key_path
from .exit_codes import DONE, USAGE, End
from .output import printable, say, say_bytes, say_json, say_next, say_table

_SHORT = 60


def get(options: Namespace) -> int:
    answer = Cluster(options).ask("GET", f"{key_path(options.key)}?{urlencode({'max_age': options.max_age})}")
    if options.json:
        say_json({"key": options.key, "revision": _revision(answer), **_as_json(answer.body)})
    else:
        say_bytes(answer.body)
    return DONE


def put(options: Namespace) -> int:
    value = _input() if options.value == "-" else options.value.encode("utf-8", "surrogateescape")
    path = key_path(options.key) + (f"?{urlencode({'ttl': options.ttl})}" if options.ttl is not None else "")
    answer = Cluster(options).ask("PUT", path, value, _expectation(options))
    if options.json:
        say_json({"key": options.key, "revision": _revision(answer)})
    return DONE


def _input() -> bytes:
    """Read a value from standard input, rejecting one that no server would accept."""
    if sys.stdin is None:
        raise End(USAGE, "VALUE is -, but standard input is closed")
    value = sys.stdin.buffer.read(LARGEST_MESSAGE_BYTES + 1)
    if len(value) > LARGEST_MESSAGE_BYTES:
        raise End(
            USAGE,
            f"standard input exceeds {LARGEST_MESSAGE_BYTES} bytes, which is too large for a value. Split "
            "it, or keep the data elsewhere and store a reference",
        )
    return value


def delete(options: Namespace) -> int:
    Cluster(options).ask("DELETE", key_path(options.key), headers=_expectation(options))
    if options.json:
        say_json({"key": options.key, "deleted": True})
    return DONE


def add(options: Namespace) -> int:
    answer = Cluster(options).ask("POST", f"{key_path(options.key)}?add={options.amount}")
    number = int(answer.body)
    if options.json:
        say_json({"key": options.key, "value": number})
    else:
        say(str(number))
    return DONE


def list_keys(options: Namespace) -> int:
    servers, after, rows = Cluster(options), "", []
    checked_text("the prefix", options.prefix)
    while True:
        query = urlencode({"prefix": options.prefix, "after": after, "max_age": options.max_age})
        page = servers.get_json(f"/v1/keys?{query}")
        for entry in page["keys"]:
            if options.json:
                say_next(entry)
            else:
                rows.append((entry["key"], entry["revision"], _short(entry)))
        after = page.get("after", "")
        if not after:
            break
    if not options.json:
        say_table(("KEY", "REVISION", "VALUE"), rows)
    return DONE


def watch(options: Namespace) -> int:
    checked_text("the prefix", options.prefix)
    # Remember a hash of each entry, because revisions repeat in a recreated cluster.
    known: dict[str, int] = {}
    state: set[str] | None = None  # The keys of the full snapshot that is being received.
    for event in Cluster(options).follow(f"/v1/watch?{urlencode({'prefix': options.prefix})}"):
        if event["whole"]:
            state = set()
        elif event["begins"]:  # The previous connection ended, possibly in the middle of a snapshot.
            state = None
        for entry in event["puts"]:
            key, version = entry["key"], hash(tuple(entry.values()))
            if known.get(key) != version:  # A full snapshot after a gap repeats unchanged keys.
                known[key] = version
                _say_change(options, event["index"], entry)
            if state is not None:
                state.add(key)
        gone = event["deletes"]
        if state is not None and not event["more"]:
            gone, state = [key for key in known if key not in state], None
        for key in gone:
            known.pop(key, None)
            _say_change(options, event["index"], {"key": key, "deleted": True})
    return DONE


def _say_change(options: Namespace, index: int, entry: dict[str, Any]) -> None:
    if options.json:
        say_next({"index": index, **entry})
    elif "deleted" in entry:
        say_next(f"delete {printable(entry['key'])}")
    else:
        say_next(f"put {printable(entry['key'])} {_short(entry)}")


def _revision(reply: Reply) -> int:
    return int((reply.headers.get("etag") or "0").strip('"'))


def _short(entry: dict[str, Any]) -> str:
    text = str(entry.get("value", entry.get("value_base64", "")))
    return printable(text if len(text) <= _SHORT else f"{text[:_SHORT]}…")


def _as_json(value: bytes) -> dict[str, str]:
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        from base64 import b64encode

        return {"value_base64": b64encode(value).decode()}


def _expectation(options: Namespace) -> dict[str, str]:
    if options.expect is None:
        return {}
    return {"if-match": f'"{options.expect}"'} if options.expect else {"if-none-match": "*"}
