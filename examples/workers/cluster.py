"""Everything that the views need from the cluster. See docs/how-to/run-under-gunicorn.md.

Importing this module starts no member, so scripts and management commands can use it safely.
"""

import json
import logging
import os
import time
import tomllib
from collections.abc import Callable
from dataclasses import dataclass, field
from hashlib import sha256
from inspect import signature
from pathlib import Path
from threading import Event, Thread
from typing import Any, Concatenate, ParamSpec, TypeVar

import seats
from queries import ReadableSeats
from seats import Result, encode

from pyraft import Client, CommandFailedError, CommandTooLargeError, Config, ConfigError, RaftError, embed
from pyraft.transport import Tls

P = ParamSpec("P")
T = TypeVar("T")


@dataclass
class Settings:
    """The contents of settings.toml."""

    tls: list[str]
    member: dict[str, Any]
    config: dict[str, Any] = field(default_factory=dict)
    callers: dict[str, str] = field(default_factory=dict)
    run_tasks: bool = True


class RequestError(Exception):
    """The caller's mistake, with an HTTP status and a message as its arguments."""


RELEASE = Path(__file__).resolve().parent
HOME = os.environ.get("SEATS_HOME")  # Development and tests leave it unset.
if HOME:
    DATA = Path(HOME, "data")
    settings = Settings(**tomllib.loads(Path(HOME, "settings.toml").read_text("utf-8-sig")))
else:
    DATA, settings = RELEASE / "dev-data", Settings(tls=[], member={"id": "dev"})
# Check these at import, so that `deploy` finds a mistake while the old release is still serving.
CONFIG, TLS = Config(**settings.config), Tls.from_files(*settings.tls) if settings.tls else None
MEMBER = {"fsm": ReadableSeats, "config": CONFIG, "tls": TLS, "timeout": 5, **settings.member}
signature(embed).bind(DATA, **MEMBER)
needed_version = vars(seats)["needed_version"] if ReadableSeats.code_version > 1 else lambda *_: 1
SOCKET = f"unix:{DATA}/member.sock"

log = logging.getLogger(__name__)
stopping = Event()
_client = Client(SOCKET, timeout=5, follow=False)


def client() -> Client:
    """Return the client of this machine's member. Do not keep it, because ``use`` replaces it."""
    return _client


def use(new: Client) -> None:
    global _client
    _client = new


def start() -> None:
    """Start this machine's member, unless it is running. Only the web server's workers may call this."""
    if not HOME or not DATA.is_absolute():
        raise RuntimeError("set SEATS_HOME to the absolute path of the directory that contains settings.toml")
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    use(embed(DATA, **MEMBER))
    (DATA / "release").write_text(f"{RELEASE}\n")  # This tells `deploy` that the member has this code.
    start_tasks()


def start_tasks() -> None:
    if settings.run_tasks:
        Thread(target=expire_holds, daemon=True).start()


def expire_holds() -> None:
    """End the holds that are overdue. The command is safe to repeat, so every worker runs this task."""
    while not stopping.wait(1):
        try:
            if ask(ReadableSeats.has_overdue, time.time()):
                submit(None, ReadableSeats.expire)
        except Exception:  # Neither an outage nor a bad record may end the task.
            log.exception("failed to expire holds")


def ask(method: Callable[Concatenate[Any, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
    return client().call(method, *args, **kwargs).result()


def submit(key: str | None, method: Callable[..., Result], *arguments: object) -> Result:
    # Keep this guard: a single command of a new version in the log stops every member with the old code.
    needed = needed_version(method.__name__, arguments)
    if needed > 1 and needed > ask(ReadableSeats.active_version):
        return 503, {"error": "not enabled yet"}
    status, body = client().apply(encode(key, time.time(), method.__name__, *arguments)).result()
    return status, body


def authenticate(authorization: str | None) -> str:
    """Return the name of the caller that sent this Authorization header."""
    if token := (authorization or "").removeprefix("Bearer "):
        # `echo TOKEN | sha256sum` also hashes the line ending.
        digests = [sha256((token + end).encode()).hexdigest() for end in ("", "\n", "\r\n")]
        for name, digest in settings.callers.items():
            if digest.lower() in digests:
                return name
    raise RequestError(401, "send a known token")


def bounded(name: str, text: object, limit: int = 100) -> str:
    if not isinstance(text, str) or not 0 < len(text) <= limit:  # A JSON body can contain any type.
        raise RequestError(422, f"{name} must be a string of 1 to {limit} characters")
    return text


def retry_key(header: Callable[[str], str | None]) -> str:
    """Return the key of a request. Never change its form, or a retry across the deployment would run again."""
    caller = authenticate(header("Authorization"))
    return json.dumps([caller, bounded("Idempotency-Key", header("Idempotency-Key"), 64)])


def explain(error: RequestError | RaftError) -> Result:
    """Return the response to an error."""
    if isinstance(error, RequestError):
        return error.args[0], {"error": error.args[1]}
    if isinstance(error, CommandTooLargeError):  # No retry can succeed.
        return 413, {"error": str(error)}
    if isinstance(error, CommandFailedError | ConfigError):  # A method has raised, or lacks its @query.
        log.error("the state machine failed; the member logs each traceback once", exc_info=error)
        return 500, {"error": "internal error"}
    log.warning("the cluster is unavailable: %s", error)
    return 503, {"error": "outcome unknown; repeat the same request"}
