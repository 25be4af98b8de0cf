"""The ``dev`` command, which runs a local cluster with one process per member until Ctrl-C."""

from __future__ import annotations

import shlex
import signal
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from contextlib import ExitStack, closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import NamedTuple

from .._addresses import split_address
from ..configuration import Configuration
from ..errors import ConfigError, StorageError
from .exit_codes import DAMAGED, DONE, NO, USAGE, End
from .offline import look, open_stopped
from .output import printable, say_next
from .process import STARTUP_LINE, find_place, on_hangup

_START_SECONDS = 30.0
_STOP_SECONDS = 15.0
_LOOK_SECONDS = 0.2
_HOST = "127.0.0.1"
_LAST_PORT = 65_535
_LAST_BYTES = 64 * 1024

_MOST_SERVERS = 9


class _Member(NamedTuple):
    id: str
    clients: str
    command: list[str]
    log: Path
    log_begins: int  # The offset in the log file at which this run's output starts.
    process: subprocess.Popen[bytes]


def dev(options: Namespace) -> int:
    """Run the cluster. A member that exits is reported but not restarted."""
    _check_ports(options)
    # Install SIGINT explicitly too: a shell starts background jobs with it ignored, and the members must be
    # stopped.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    on_hangup(signal.default_int_handler)
    with ExitStack() as stack:
        if options.directory is None:
            find_place()
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pyraft-dev-")))
        else:
            home = Path(options.directory).absolute()  # The printed commands are run from other directories.
            _make(home)
            check_kept(home, options.size, options.members_port)
        members: list[_Member] = []
        stack.callback(_stop, members)
        try:
            for number in range(options.size):
                members.append(_start(home, number, options))
            _introduce(members, home, options.directory is None)
            _look_after(members)
        except KeyboardInterrupt:
            say_next("stopping")
    return DONE


def _check_ports(options: Namespace) -> None:
    clients, members = (
        range(first, first + options.size) for first in (options.clients_port, options.members_port)
    )
    if clients[0] < 1 or members[0] < 1 or max(clients[-1], members[-1]) > _LAST_PORT:
        raise End(
            USAGE,
            f"ports must be between 1 and {_LAST_PORT}, including the consecutive ports of the other servers",
        )
    if not set(clients).isdisjoint(members):
        raise End(
            USAGE,
            f"the ranges starting at --clients-port {clients[0]} and --members-port {members[0]} overlap; "
            f"choose ports that are at least {options.size} apart",
        )


def _make(home: Path) -> None:
    try:
        home.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=home):
            pass
    except OSError as error:
        raise End(
            USAGE, f"failed to write to {str(home)!r}: {error.strerror}. Specify a writable directory"
        ) from error


def _start(home: Path, number: int, options: Namespace) -> _Member:
    id, clients = f"n{number + 1}", f"{_HOST}:{options.clients_port + number}"
    addresses = ",".join(f"n{one + 1}={_HOST}:{options.members_port + one}" for one in range(options.size))
    command = ["serve", str(home / id), "--id", id, "--clients", clients, "--members", addresses]
    log = home / f"{id}.log"
    with log.open("ab") as output:
        log_begins = output.tell()
        process = subprocess.Popen(  # noqa: S603  (runs pyraft itself)
            [sys.executable, "-m", "pyraft", *command, "--until-eof"],
            stdin=subprocess.PIPE,  # Members exit on EOF, so they stop even if this process is killed.
            stdout=output,
            stderr=output,
            start_new_session=True,  # Only this process receives Ctrl-C, and it stops the members.
        )
    return _Member(id, clients, command, log, log_begins, process)


def _introduce(members: list[_Member], home: Path, is_temporary: bool) -> None:
    deadline = time.monotonic() + _START_SECONDS
    for member in members:
        while not _has_begun(member):
            if member.process.poll() is not None or time.monotonic() > deadline:
                raise End(NO, f"{member.id} did not start:\n{_last_words(member)}")
            time.sleep(0.05)
        say_next(f"{member.id}  http://{member.clients}  pid {member.process.pid}")
    # Wait for the election, or the user's first `pyraft status` would show no leader.
    while not (are_ready := all(map(_is_ready, members))) and time.monotonic() < deadline:
        time.sleep(0.05)
    say_next(
        f"data and logs: {home}"
        + (" (deleted on exit; specify a directory to keep them)" if is_temporary else "")
    )
    say_next(f"try:  curl -X PUT -d red http://{members[0].clients}/v1/keys/colour")
    say_next(f"      curl http://{members[-1].clients}/v1/keys/colour")
    say_next(f"      pyraft status --servers {','.join(member.clients for member in members)}")
    say_next(f"dashboard:  http://{members[0].clients}/")
    if not are_ready:
        say_next("some members are not ready yet; the `pyraft status` command above shows why")
    say_next("press Ctrl-C to stop the cluster")


def _has_begun(member: _Member) -> bool:
    return STARTUP_LINE.format(id=member.id, clients=member.clients) in _said(member)


def _is_ready(member: _Member) -> bool:
    connection = HTTPConnection(member.clients, timeout=_START_SECONDS)
    try:
        connection.request("GET", "/v1/ready")
        return connection.getresponse().status == 200
    except (OSError, HTTPException):
        return False
    finally:
        connection.close()


def _last_words(member: _Member, count: int = 5) -> str:
    end = member.log.stat().st_size  # Read only the tail, because the log may have grown to gigabytes.
    return "\n".join(_said(member, end - _LAST_BYTES).splitlines()[-count:]) or "(no output)"


def _said(member: _Member, first: int = 0) -> str:
    with member.log.open("rb") as log:
        log.seek(max(first, member.log_begins))
        return log.read().decode(errors="replace")


def _look_after(members: list[_Member]) -> None:
    alive = list(members)
    while alive:
        for member in alive[:]:
            code = member.process.poll()
            if code is None:
                continue
            alive.remove(member)
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            if code > 0:
                say_next(printable(_last_words(member, 1)))
            say_next(f"{member.id} (pid {member.process.pid}) {how}. To restart it, run in another terminal:")
            say_next(f"  pyraft {shlex.join(member.command)}")
        time.sleep(_LOOK_SECONDS)
    raise End(NO, "all members have exited")


def _stop(members: list[_Member]) -> None:
    for member in members:
        member.process.terminate()
    deadline = time.monotonic() + _STOP_SECONDS
    for member in members:
        try:
            member.process.wait(max(deadline - time.monotonic(), 0.1))
        except subprocess.TimeoutExpired:
            member.process.kill()
            member.process.wait()
        if member.process.stdin is not None:
            member.process.stdin.close()


def check_kept(home: Path, size: int, first_port: int) -> None:
    """Verify that a cluster left in ``home`` by an earlier run matches ``size`` and ``first_port``.

    Raises:
        ExitError: The servers would not find each other, or one of them is already running.
    """
    known = _known(home)
    members = max(known.values(), key=lambda one: one[:2], default=(0, 0, Configuration()))[2]
    ids = [f"n{number}" for number in range(1, _MOST_SERVERS + 1) if members.find(f"n{number}") is not None]
    if not ids:
        return
    started = [f"n{number}" for number in range(1, size + 1)]
    strangers = [id for id in started if id not in ids and id not in known]
    voters = {voter.id for voter in members.voters}
    is_short = 2 * len(voters.intersection(started)) <= len(voters)
    port = _first_port(members, ids)
    if port is None or (port == first_port and not strangers and not is_short):
        return
    raise End(
        USAGE,
        f"{str(home)!r} contains a cluster of {', '.join(ids)} with member ports from {port}. Start it with "
        f"--servers {int(ids[-1][1:])} --members-port {port}, or specify another directory for a new cluster",
    )


def _known(home: Path) -> dict[str, tuple[int, int, Configuration]]:
    """Return the last term, last index and configuration of each server in ``home`` that has been in a
    cluster.
    """
    known = {}
    for number in range(1, _MOST_SERVERS + 1):
        directory = home / f"n{number}"
        if not directory.is_dir():
            continue
        try:
            with closing(open_stopped(str(directory))) as store:
                found = look(store)
        except StorageError:  # The server reports corruption itself when it starts.
            continue
        except End as end:
            if end.code not in (DAMAGED, USAGE):
                raise
            continue
        if found.configuration.servers:
            known[directory.name] = (found.end.term, found.end.index, found.configuration)
    return known


def _first_port(members: Configuration, ids: list[str]) -> int | None:
    """Return the port of n1 if the members have consecutive ports, or None if their addresses were changed."""
    firsts = set()
    for id in ids:
        member = members.find(id)
        assert member is not None
        try:
            firsts.add(split_address(member.address, "address")[1] - int(id[1:]) + 1)
        except ConfigError:
            return None
    return firsts.pop() if len(firsts) == 1 else None
