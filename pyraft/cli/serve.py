"""``serve``: one server, until it is told to stop.

``--set NAME=VALUE``: the settings of a server as somebody types them.
"""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import threading
from argparse import Namespace
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import fields
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..config import Config
from ..errors import ConfigError, CorruptStoreError, RaftError, StorageError
from ..logstore._lmdb.directory import IDENTITY
from .exit_codes import DAMAGED, DONE, NO, USAGE, End
from .output import printable, say, unwrapped
from .process import STARTUP_LINE, find_place, on_hangup

if TYPE_CHECKING:
    from ..configuration import Configuration
    from ..server import Server
    from ..transport.tls import Tls

_log = logging.getLogger(__name__)
_MOST_FILES = 8192
_LOOK_SECONDS = 0.2

_DEFAULTS: dict[str, Any] = {
    field.name: field.default for field in fields(Config) if field.name != "local_id"
}
_FLAGS = {"true": True, "false": False}
_KINDS = {bool: "true or false", int: "a whole number", float: "a number of seconds"}


def members_of(text: str) -> dict[str, str]:
    """``n1=host:port,n2=...`` as a mapping.

    Raises:
        End: it is none.
    """
    members: dict[str, str] = {}
    text = unwrapped(text)
    parts = (part.strip() for part in re.split("[,;\n]", text))  # a file may have one a line
    for part in filter(None, parts):
        id, equals, address = map(str.strip, part.partition("="))
        if not equals or not id or not address or id in members:
            raise End(USAGE, f"--members {part!r} is not ID=HOST:PORT, each id once: n1=10.0.0.1:7000,n2=...")
        members[id] = address
    return members


class _Lines(logging.Formatter):
    """For somebody who has the command ``pyraft``, not a program."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return printable(_in_commands(super().formatMessage(record)))  # some of it is what other servers say


def _in_commands(text: str) -> str:
    from .._advice import in_commands  # not needed, and slow to load, where nothing is served

    return in_commands(text)


def serve(options: Namespace) -> int:
    """Run a server; the same line is right for every start."""
    output = logging.StreamHandler()
    output.setFormatter(_Lines("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(level=options.log_level.upper(), handlers=[output])
    logging.getLogger("uvicorn").setLevel(logging.WARNING)
    _warn_root(options.directory)
    find_place(options.directory)
    _allow_files()
    stopping = threading.Event()
    signals: list[int] = []

    def stop(number: int, _: object) -> None:
        signals.append(number)  # no lock: this thread may have just the one that the event needs

    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)
    on_hangup(stop)  # else tokens and certificates are looked at every second anyway
    if options.until_eof:
        threading.Thread(target=_wait_for_eof, args=(stopping,), daemon=True).start()
    try:
        with _open(options) as server:
            status = server.raft.status()
            say(STARTUP_LINE.format(id=status.id, clients=server.clients) + f", members at {status.address}")
            _warn_alone(options, status.configuration)
            while not signals and not stopping.wait(_LOOK_SECONDS) and server.raft.state.name != "SHUTDOWN":
                pass
            failure = server.raft.failure
    except CorruptStoreError as error:
        raise End(DAMAGED, str(error)) from error
    except ConfigError as error:
        raise End(USAGE, _in_commands(str(error))) from error
    except RaftError as error:
        raise End(NO, _in_commands(str(error))) from error
    if failure is not None:
        raise End(DAMAGED if isinstance(failure, StorageError) else NO, f"the server stopped: {failure}")
    return DONE


def _warn_root(directory: str) -> None:
    """Say so if root runs somebody else's server, as by `sudo`: its next ordinary start would fail."""
    from .._advice import shell_word

    try:
        owner = os.stat(directory).st_uid
    except OSError:  # there is none yet
        return
    if owner and os.geteuid() == 0:
        _log.warning(
            "%r belongs to user %s, and this server runs as root: before that user starts it again, give what it "
            "writes now back, with `chown -R %s %s`",
            directory,
            owner,
            owner,
            shell_word(directory),
        )


def _warn_alone(options: Namespace, members: Configuration) -> None:
    """Say so if this line is not right any more after the disk was lost: the server would lead a new, empty cluster."""
    other = next((one for one in members.servers if one.id != options.id), None)
    if other is not None and not options.join and len(members_of(options.members or "")) < 2:
        _log.warning(
            "%r began alone, and has other members by now: from the next start on give it --join %s. Without that, and "
            "with an empty disk, it would begin a cluster of its own, and take writes that nobody else has",
            options.id,
            other.address,
        )


def _open(options: Namespace) -> Server:
    from ..server import Rights, Server

    members = members_of(options.members or "")
    if members and options.join:
        raise End(USAGE, "--members begins a cluster and --join enters one that runs: use one of them")
    if options.members is not None and not members and not options.join:
        raise End(
            USAGE,
            "--members is empty, and each server would begin a cluster of its own: is a variable not set? For a server "
            "alone leave --members out",
        )
    own = members.get(options.id)
    if members and own is None:
        raise End(
            USAGE,
            f"--members names {', '.join(map(repr, members))} and not this server {options.id!r}: add it",
        )
    if not options.join and len(members) < 2:
        _check_level(options.directory, options.id)
    address = options.address or own or "127.0.0.1:7000"
    reached_at = options.advertise or own or address
    return Server(
        options.directory,
        id=options.id,
        address=address,
        clients=options.clients,
        bootstrap=None if options.join else members or {options.id: reached_at},
        join=options.join,
        tls=_tls(options),
        rights=Rights.load(options.tokens) if options.tokens else None,
        insecure=options.insecure,
        hosts=options.host,
        advertise=reached_at if reached_at != address else None,
        config=config_of(options.set, lease_reads=options.lease_reads),
    )


def _check_level(directory: str, id: str) -> None:
    """See that no directory above or below has this server's log: alone it would begin anew without a word.

    So it is where a volume is mounted one level higher than before.
    """
    here = Path(directory).absolute()
    if _owner(here) is not None:
        return
    below: list[Path] = []
    with suppress(OSError):
        below = sorted(here.iterdir())
    for other in (here.parent, *below):
        if _owner(other) == id:
            raise End(
                USAGE,
                f"{directory!r} has no server's log, and that of {id!r} is in {str(other)!r}: name that directory. To "
                f"begin anew, choose one that is neither above nor below it",
            )


def _owner(directory: Path) -> object:
    """Whose log is there, "" if nobody says so; None: there is none."""
    try:
        identity = json.loads((directory / IDENTITY).read_bytes())
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, ValueError):
        return ""  # its own start says more
    return identity.get("server_id") or "" if isinstance(identity, dict) else ""


def _tls(options: Namespace) -> Tls | None:
    from ..transport.tls import Tls

    files = [options.certificate, options.private_key, options.ca]
    if options.client_ca and not all(files):
        raise End(USAGE, "--client-ca needs --certificate, --key and --ca")
    if not any(files):
        return None
    if not all(files):
        raise End(USAGE, "TLS needs all of --certificate, --key and --ca")
    try:
        return Tls.from_files(*files, client_ca=options.client_ca)
    except ConfigError as error:
        raise End(USAGE, str(error)) from error


def _allow_files() -> None:
    """Every client is an open file, and many systems allow 1,024 at first."""
    try:
        import resource
    except ImportError:  # not everywhere
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _MOST_FILES if hard == resource.RLIM_INFINITY else min(_MOST_FILES, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _wait_for_eof(stopping: threading.Event) -> None:
    while os.read(0, 4096):  # sys.stdin has a lock, and Python aborts if a thread holds it at the end
        pass
    stopping.set()


def config_of(texts: Iterable[str], **values: Any) -> Config:
    """``values``, and what ``texts`` say; each setting once.

    Raises:
        End: one of them is no setting, or has no such value.
        ConfigError: their values do not go together.
    """
    typed: dict[str, Any] = {}
    for text in texts:
        name, _, value = map(str.strip, text.partition("="))
        if name not in _DEFAULTS:
            raise End(USAGE, f"--set {text!r:.80} names no setting: use one of {', '.join(_DEFAULTS)}")
        if name in typed:
            raise End(USAGE, f"--set {text!r:.80}: there is another value for it; which one do you want?")
        typed[name] = _read(name, value)
    return Config(**{**values, **typed})


def _read(name: str, text: str) -> Any:
    kind = type(_DEFAULTS[name])
    try:
        return _FLAGS[text.lower()] if kind is bool else kind(text)
    except (KeyError, ValueError) as error:
        raise End(USAGE, f"--set {name}={text!r:.80} is not {_KINDS[kind]}") from error
