"""What may be typed, and what it runs."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from math import isfinite
from typing import Any

from .. import __version__
from .cluster import DEFAULT_SERVERS
from .exit_codes import UNKNOWN, End
from .output import fill_gaps, printable, silence, tell

_HIDDEN = "\0--"
"""No argument of a process can be this."""

_Add = Callable[..., argparse.ArgumentParser]

_CODES = (
    "exit codes: 0 done; 1 the answer is no (no such key, expectation not met, unhealthy); 2 wrong usage; "
    "3 not applied, safe to repeat; 4 outcome unknown; 5 damage found"
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command, and return its exit code."""
    fill_gaps()
    options = _parse(sys.argv[1:] if arguments is None else arguments)
    module, _, name = options.run.partition(":")
    try:
        code: int = getattr(import_module(f".{module}", __package__), name)(options)
        return code
    except End as end:
        if str(end):  # some of it may be a server's, or a user's
            tell("pyraft: " + "\n".join(map(printable, str(end).split("\n"))), sys.stderr)
        return end.code
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # who read our output has had enough
        silence(sys.stdout)
        return 0
    except OSError as error:  # as of an output that is full: what was asked for may have been done before
        tell(f"pyraft: {error}", sys.stderr)
        return UNKNOWN


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    """What was typed; behind a first ``--`` another one is an argument.

    argparse takes one out of the program of ``pyraft lock NAME -- PROGRAM``, which is another program then.
    """
    first = arguments.index("--") + 1 if "--" in arguments else len(arguments)
    hidden = [_HIDDEN if one == "--" else one for one in arguments[first:]]
    options = make_parser().parse_args([*arguments[:first], *hidden])
    for name, value in vars(options).items():
        if isinstance(value, list):
            setattr(options, name, ["--" if one == _HIDDEN else one for one in value])
        elif value == _HIDDEN:
            setattr(options, name, "--")
    return options


def make_parser() -> argparse.ArgumentParser:
    """All commands and options."""
    parser = argparse.ArgumentParser("pyraft", description="A replicated store of keys.", epilog=_CODES)
    parser.add_argument("--version", action="version", version=f"pyraft {__version__}")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")
    client = _client_options()

    def add(name: str, run: str, help: str, **more: Any) -> argparse.ArgumentParser:
        command = commands.add_parser(
            name, help=help, description=help, epilog=_CODES, parents=[client], **more
        )
        command.set_defaults(run=run)
        return command

    _add_serving(commands)
    add("status", "members:status", "a row for each member; ends with 1 if the cluster takes no commands")
    _add_keys(add)
    _add_lock(add)
    _add_members(commands)
    _add_backups(add)
    _add_stopped(commands)
    completion = commands.add_parser(
        "completion",
        help="print what makes a shell complete these commands",
        description="Print what makes a shell complete these commands. For each new shell put this line into "
        '~/.bashrc:  eval "$(pyraft completion bash)"  or into ~/.zshrc:  eval "$(pyraft completion zsh)"',
    )
    completion.add_argument("shell", choices=["bash", "zsh"])
    completion.set_defaults(run="completion:completion")
    return parser


def _client_options(seconds: float | None = 10.0, text: str = "default: 10") -> argparse.ArgumentParser:
    options = argparse.ArgumentParser(add_help=False)
    options.add_argument(
        "--servers",
        default=os.environ.get("PYRAFT_SERVERS", DEFAULT_SERVERS),
        metavar="HOST:PORT,...",
        help="where clients reach members; one is enough (PYRAFT_SERVERS; default: those of pyraft dev)",
    )
    options.add_argument(
        "--json", action="store_true", help="for programs; one object a line where it goes on"
    )
    options.add_argument("--timeout", type=_seconds, default=seconds, metavar="SECONDS", help=text)
    options.add_argument(
        "--token", default=os.environ.get("PYRAFT_TOKEN"), help="better in PYRAFT_TOKEN: others see arguments"
    )
    _add_tls(options, "the authority that signed the servers' certificates; turns TLS on")
    return options


def _add_tls(parser: argparse.ArgumentParser, ca: str) -> None:
    parser.add_argument("--ca", type=_path, metavar="FILE", help=ca)
    parser.add_argument("--certificate", type=_path, metavar="FILE", help="our own, PEM")
    parser.add_argument(  # not `key`: put, get and others have one that means something else
        "--key", dest="private_key", type=_path, metavar="FILE", help="its private key, PEM"
    )


def _add_serving(commands: Any) -> None:
    serve = commands.add_parser(
        "serve",
        help="run a server; the same line is right for every start",
        description="Run a server: the same line for the first start, the hundredth, and after the disk was lost.",
        epilog=_CODES,
    )
    serve.add_argument("directory", type=_path, metavar="DIR", help="its data; made if it is not there")
    serve.add_argument("--id", required=True, help="its name for life")
    serve.add_argument("--address", metavar="HOST:PORT", help="for members (default: as in --members)")
    serve.add_argument(
        "--advertise",
        metavar="HOST:PORT",
        help="where other members reach it, if not at --address (default: as in --members)",
    )
    clients = serve.add_argument(
        "--clients", default="127.0.0.1:7100", metavar="HOST:PORT", help="default: %(default)s"
    )
    # These abbreviations predate --client-ca, which would make them ambiguous. Registering them directly
    # keeps them out of the help text.
    for abbreviation in ("--cl", "--cli", "--clie", "--clien", "--client"):
        serve._option_string_actions[abbreviation] = clients
    serve.add_argument("--members", metavar="ID=HOST:PORT,...", help="all first members, this one too")
    serve.add_argument(
        "--join", metavar="HOST:PORT", help="any member of a running cluster to become a member of"
    )
    serve.add_argument(
        "--tokens",
        type=_path,
        metavar="FILE",
        help="let only those in who have a token or certificate: name rights sha256",
    )
    serve.add_argument(
        "--host", action="append", default=[], metavar="NAME", help="one more name of this server"
    )
    serve.add_argument("--insecure", action="store_true", help="let everybody in who reaches --clients")
    serve.add_argument(
        "--lease-reads",
        action="store_true",
        help="the leader reads alone, by a lease: on every server or none",
    )
    serve.add_argument(
        "--set",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="another setting, as heartbeat_timeout=2; may be repeated, and a wrong name lists them all",
    )
    serve.add_argument("--log-level", default="info", choices=["debug", "info", "warning", "error"])
    serve.add_argument("--until-eof", action="store_true", help=argparse.SUPPRESS)
    _add_tls(serve, "the cluster's authority; turns TLS on for members and clients")
    serve.add_argument(
        "--client-ca",
        type=_path,
        metavar="FILE",
        help="a separate CA for client certificates, trusted on the client port only; without it, a client "
        "certificate can act as a member",
    )
    serve.set_defaults(run="serve:serve")

    dev = commands.add_parser("dev", help="run a cluster on this machine until Ctrl-C", epilog=_CODES)
    dev.add_argument(
        "directory", type=_path, nargs="?", metavar="DIR", help="keeps its data (default: gone at the end)"
    )
    dev.add_argument("--servers", dest="size", type=_count, default=3, metavar="N", help="default: 3")
    dev.add_argument("--clients-port", type=int, default=7100, help="of the first one; default: 7100")
    dev.add_argument("--members-port", type=int, default=7000, help="of the first one; default: 7000")
    dev.set_defaults(run="dev:dev")


def _add_keys(add: _Add) -> None:
    get = add("get", "keys:get", "print a key's value")
    get.add_argument("key", metavar="KEY")
    put = add("put", "keys:put", "set a key; done once it is committed")
    put.add_argument("key", metavar="KEY")
    put.add_argument("value", metavar="VALUE", help="- = read standard input")
    put.add_argument("--ttl", type=_number, metavar="SECONDS", help="delete the key after that time")
    delete = add("delete", "keys:delete", "delete a key")
    delete.add_argument("key", metavar="KEY")
    for command in (put, delete):
        command.add_argument(
            "--expect", type=_revision, metavar="REVISION", help="that the key must have; 0 = no such key"
        )
    number = add("add", "keys:add", "add to a number, and print what it is then")
    number.add_argument("key", metavar="KEY")
    number.add_argument("amount", metavar="AMOUNT", nargs="?", type=int, default=1)
    listing = add("list", "keys:list_keys", "the keys that begin with PREFIX")
    watch = add("watch", "keys:watch", "the keys that begin with PREFIX, and then each change")
    for command in (listing, watch):
        command.add_argument("prefix", metavar="PREFIX", nargs="?", default="")
    for command in (get, listing):
        command.add_argument(
            "--max-age",
            type=_age,
            default=0.0,
            metavar="SECONDS",
            help="how old the answer may be; default: 0",
        )


def _add_lock(add: _Add) -> None:
    lock = add(
        "lock",
        "lock:lock",
        "run PROGRAM while nobody else has the lock NAME; it is stopped before another one can have it",
        usage="pyraft lock [options] NAME -- PROGRAM ...",
    )
    lock.add_argument("name", metavar="NAME")
    lock.add_argument(
        "program", metavar="PROGRAM", nargs="+", help="finds the lock's token in PYRAFT_TOKEN_OF_LOCK"
    )
    lock.add_argument("--wait", type=_number, metavar="SECONDS", help="for the lock; default: for ever")
    lock.add_argument("--slots", type=int, default=1, metavar="N", help="so many may have it; default: 1")
    lock.add_argument("--note", default="", metavar="TEXT", help="what others see of the holder")
    lock.add_argument(
        "--ttl",
        type=_seconds,
        default=15.0,
        metavar="SECONDS",
        help="until others get it if we die; default: 15",
    )


def _add_members(commands: Any) -> None:
    timeout = None, "default: 10, and 30 for a server that has to catch up"
    client = _client_options(*timeout)
    members = commands.add_parser("members", help="who belongs to the cluster", parents=[client])
    members.set_defaults(run="members:list_members")
    verbs = members.add_subparsers(metavar="VERB")
    quiet = _without_defaults(*timeout)
    for name, help in {
        "add": "take a server in, once it has caught up",
        "remove": "take it out",
        "move": "give it another address",
        "promote": "let it vote",
        "demote": "take its vote away",
        "lead": "let it lead",
    }.items():
        verb = verbs.add_parser(name, help=help, description=help, parents=[quiet])
        verb.add_argument("id", metavar="ID")
        if name in ("add", "move"):
            verb.add_argument("address", metavar="HOST:PORT")
        if name == "add":
            verb.add_argument(
                "--no-vote", dest="vote", action="store_false", help="it only receives everything"
            )
        verb.set_defaults(run=f"members:{name}")


def _add_backups(add: _Add) -> None:
    backup = add("backup", "backup:backup", "write the state of the cluster to one file, checked")
    backup.add_argument("file", type=_path, metavar="FILE", help="replaced only by a whole backup")
    backup.add_argument(
        "--max-age",
        type=_age,
        default=0.0,
        metavar="SECONDS",
        help="what it may lack; inf = what one member has, for a cluster without a leader; default: 0",
    )
    restore = add("restore", "backup:restore", "replace the state of the whole cluster by a backup")
    restore.add_argument("file", type=_path, metavar="FILE")
    restore.add_argument("--yes", action="store_true", help="do not ask")


def _add_stopped(commands: Any) -> None:
    """What works on the directory of a server that is down."""

    def add(name: str, run: str, help: str, what: str = "") -> argparse.ArgumentParser:
        command: argparse.ArgumentParser = commands.add_parser(
            name, help=help, description=help, epilog=_CODES
        )
        command.add_argument(
            "directory", type=_path, metavar="DIR", help=f"of a server that is not running{what}"
        )
        command.set_defaults(run=run)
        return command

    log = add("log", "offline:log", "the log of a server that is down, as people read it; changes nothing")
    log.add_argument("--first", type=_revision, default=1, metavar="ENTRY", help="begin there")
    log.add_argument("--last", type=_revision, metavar="ENTRY", help="end there")
    check = add(
        "check",
        "offline:check",
        "read all that a server has, or a backup, and name what is damaged",
        ", or the file of a backup",
    )
    for command in (log, check):
        command.add_argument("--json", action="store_true", help="for programs")
    recover = add("recover", "recover:recover", "go on with one server after a majority was lost for good")
    recover.add_argument(
        "file",
        type=_path,
        metavar="FILE",
        nargs="?",
        help="who the members are from now on, as JSON; default: this server alone",
    )
    recover.add_argument("--yes", action="store_true", help="do not ask")
    recover.add_argument(
        "--no-copy", dest="copy", action="store_false", help="do not copy the directory first"
    )


def _without_defaults(seconds: float | None, text: str) -> argparse.ArgumentParser:
    """The same options, for a place where they may have been given before."""
    again = _client_options(seconds, text)
    for action in again._actions:
        action.default = argparse.SUPPRESS
    return again


def _path(text: str) -> str:
    """Not none: that would be the working directory, or a server without the guard that somebody wanted."""
    if not text.strip():
        raise argparse.ArgumentTypeError("the path is empty: is a variable not set?")
    return text


def _number(text: str) -> float:
    try:
        return float(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text} is no number of seconds") from error


def _seconds(text: str) -> float:
    seconds = _number(text)
    if not isfinite(seconds) or not 0 < seconds <= 60:
        raise argparse.ArgumentTypeError(f"{text} is no number of seconds up to 60")
    return seconds


def _age(text: str) -> float:
    age = _number(text)
    if not age >= 0:
        raise argparse.ArgumentTypeError(f"{text} is no number of seconds")
    return age


def _count(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 9:
        raise argparse.ArgumentTypeError(f"{text} is no number from 1 to 9")
    return int(text)


def _revision(text: str) -> int:
    if not text.isdecimal() or len(text) > 19:
        raise argparse.ArgumentTypeError(f"{text} is no revision")
    return int(text)
