"""The ``dev`` command, which runs a local cluster with one process per member until Ctrl-C."""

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

from .._util.addresses import split_address
from ..configuration import Configuration
from ..errors import ConfigError, StorageError
from ..logstore.offline import StoppedStore
from .exit_codes import CORRUPT, NEGATIVE, SUCCESS, USAGE, ExitError
from .offline import exit_on_error, read_state
from .output import print_streaming, printable
from .process import STARTUP_LINE, ensure_temp_dir, on_hangup

_START_SECONDS = 30.0
_STOP_SECONDS = 15.0
_POLL_INTERVAL = 0.2
_HOST = "127.0.0.1"
_MAX_PORT = 65_535
_TAIL_BYTES = 64 * 1024

_MAX_SERVERS = 9


class _Member(NamedTuple):
    id: str
    clients: str
    command: list[str]
    log: Path
    log_offset: int  # The offset in the log file at which this run's output starts.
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
            ensure_temp_dir()
            home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="pyraft-dev-")))
        else:
            home = Path(options.directory).absolute()  # The printed commands are run from other directories.
            _make_directory(home)
            check_existing_cluster(home, options.size, options.members_port)
        members: list[_Member] = []
        stack.callback(_stop, members)
        try:
            for number in range(options.size):
                members.append(_start(home, number, options))
            _announce(members, home, options.directory is None)
            _supervise(members)
        except KeyboardInterrupt:
            print_streaming("stopping")
    return SUCCESS


def _check_ports(options: Namespace) -> None:
    clients, members = (
        range(first, first + options.size) for first in (options.clients_port, options.members_port)
    )
    if clients[0] < 1 or members[0] < 1 or max(clients[-1], members[-1]) > _MAX_PORT:
        raise ExitError(
            USAGE,
            f"ports must be between 1 and {_MAX_PORT}, including the consecutive ports of the other servers",
        )
    if not set(clients).isdisjoint(members):
        raise ExitError(
            USAGE,
            f"the ranges starting at --clients-port {clients[0]} and --members-port {members[0]} overlap; "
            f"choose ports that are at least {options.size} apart",
        )


def _make_directory(home: Path) -> None:
    try:
        home.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=home):
            pass
    except OSError as error:
        raise ExitError(
            USAGE, f"failed to write to {str(home)!r}: {error.strerror}. Specify a writable directory"
        ) from error


def _start(home: Path, number: int, options: Namespace) -> _Member:
    id, clients = f"n{number + 1}", f"{_HOST}:{options.clients_port + number}"
    addresses = ",".join(
        f"n{index + 1}={_HOST}:{options.members_port + index}" for index in range(options.size)
    )
    command = ["serve", str(home / id), "--id", id, "--clients", clients, "--members", addresses]
    log = home / f"{id}.log"
    with log.open("ab") as output:
        log_offset = output.tell()
        process = subprocess.Popen(  # noqa: S603  (runs pyraft itself)
            [sys.executable, "-m", "pyraft", *command, "--until-eof"],
            stdin=subprocess.PIPE,  # Members exit on EOF, so they stop even if this process is killed.
            stdout=output,
            stderr=output,
            start_new_session=True,  # Only this process receives Ctrl-C, and it stops the members.
        )
    return _Member(id, clients, command, log, log_offset, process)


def _announce(members: list[_Member], home: Path, is_temporary: bool) -> None:
    deadline = time.monotonic() + _START_SECONDS
    for member in members:
        while not _has_started(member):
            if member.process.poll() is not None or time.monotonic() > deadline:
                raise ExitError(NEGATIVE, f"{member.id} did not start:\n{_log_tail(member)}")
            time.sleep(0.05)
        print_streaming(f"{member.id}  http://{member.clients}  pid {member.process.pid}")
    # Wait for the election, or the user's first `pyraft status` would show no leader.
    while not (are_ready := all(map(_is_ready, members))) and time.monotonic() < deadline:
        time.sleep(0.05)
    print_streaming(
        f"data and logs: {home}"
        + (" (deleted on exit; specify a directory to keep them)" if is_temporary else "")
    )
    print_streaming(f"try:  curl -X PUT -d red http://{members[0].clients}/v1/keys/colour")
    print_streaming(f"      curl http://{members[-1].clients}/v1/keys/colour")
    print_streaming(f"      pyraft status --servers {','.join(member.clients for member in members)}")
    print_streaming(f"dashboard:  http://{members[0].clients}/")
    if not are_ready:
        print_streaming("some members are not ready yet; the `pyraft status` command above shows why")
    print_streaming("press Ctrl-C to stop the cluster")


def _has_started(member: _Member) -> bool:
    return STARTUP_LINE.format(id=member.id, clients=member.clients) in _read_log(member)


def _is_ready(member: _Member) -> bool:
    with closing(HTTPConnection(member.clients, timeout=_START_SECONDS)) as connection:
        try:
            connection.request("GET", "/v1/ready")
            return connection.getresponse().status == 200
        except OSError, HTTPException:
            return False


def _log_tail(member: _Member, count: int = 5) -> str:
    end = member.log.stat().st_size  # Read only the tail, because the log may have grown to gigabytes.
    return "\n".join(_read_log(member, end - _TAIL_BYTES).splitlines()[-count:]) or "(no output)"


def _read_log(member: _Member, offset: int = 0) -> str:
    with member.log.open("rb") as log:
        log.seek(max(offset, member.log_offset))
        return log.read().decode(errors="replace")


def _supervise(members: list[_Member]) -> None:
    alive = list(members)
    while alive:
        for member in alive[:]:
            code = member.process.poll()
            if code is None:
                continue
            alive.remove(member)
            outcome = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            if code > 0:
                print_streaming(printable(_log_tail(member, 1)))
            print_streaming(
                f"{member.id} (pid {member.process.pid}) {outcome}. To restart it, run in another terminal:"
            )
            print_streaming(f"  pyraft {shlex.join(member.command)}")
        time.sleep(_POLL_INTERVAL)
    raise ExitError(NEGATIVE, "all members have exited")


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


def check_existing_cluster(home: Path, size: int, first_port: int) -> None:
    """Exit if an earlier run's cluster in ``home`` is running, or would not work with ``size`` and ``first_port``."""
    known = _existing_servers(home)
    # The configuration of the server with the most up-to-date log.
    members = max(known.values(), key=lambda state: state[:2], default=(0, 0, Configuration()))[2]
    ids = [f"n{number}" for number in range(1, _MAX_SERVERS + 1) if members.find(f"n{number}") is not None]
    if not ids:
        return
    started = [f"n{number}" for number in range(1, size + 1)]
    non_members = [id for id in started if id not in ids and id not in known]
    voters = {voter.id for voter in members.voters}
    lacks_quorum = 2 * len(voters.intersection(started)) <= len(voters)
    port = _first_port(members, ids)
    if port is None or (port == first_port and not non_members and not lacks_quorum):
        return
    raise ExitError(
        USAGE,
        f"{str(home)!r} contains a cluster of {', '.join(ids)} with member ports from {port}. Start it with "
        f"--servers {int(ids[-1][1:])} --members-port {port}, or specify another directory for a new cluster",
    )


def _existing_servers(home: Path) -> dict[str, tuple[int, int, Configuration]]:
    """Return the last term, last index and configuration of each server in ``home`` that has been in a cluster."""
    known = {}
    for number in range(1, _MAX_SERVERS + 1):
        directory = home / f"n{number}"
        if not directory.is_dir():
            continue
        try:
            with exit_on_error():
                store = StoppedStore(directory)
            with closing(store):
                state = read_state(store)
        except StorageError:  # The server reports corruption itself when it starts.
            continue
        except ExitError as error:
            if error.code not in (CORRUPT, USAGE):
                raise
            continue
        if state.configuration.servers:
            known[directory.name] = (state.end.term, state.end.index, state.configuration)
    return known


def _first_port(members: Configuration, ids: list[str]) -> int | None:
    """Return the port of n1 if the members have consecutive ports, or None if their addresses were changed."""
    first_ports = set()
    for id in ids:
        member = members.find(id)
        assert member is not None
        try:
            first_ports.add(split_address(member.address, "address")[1] - int(id[1:]) + 1)
        except ConfigError:
            return None
    return first_ports.pop() if len(first_ports) == 1 else None
