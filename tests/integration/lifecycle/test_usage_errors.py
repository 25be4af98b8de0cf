"""Tests that common usage mistakes produce errors that say how to fix them."""

import asyncio
import copy
import pickle
import subprocess
import sys

import pytest

from pyraft import Config, ConfigError, LogNotFoundError, NotLeaderError, Raft, RaftState, WouldDeadlockError
from pyraft.errors import CommandTooLargeError, NotStartedError
from pyraft.raft import RaftInternals
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.certificates import make_tls
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, Recorder, config, eventually
from tests.support.project import environment


def open_alone(folder, **options):
    usual = {
        "transport": InmemTransport(InmemNetwork(), "n1:1"),
        "config": config(SINGLE_SERVER_TIMEOUT),
        "fsm": Recorder(),
    }
    return Raft.open(folder / "n1", id="n1", bootstrap={"n1": "n1:1"}, **usual | options)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"config": {"heartbeat_timeout": 1}}, r"must be a pyraft\.Config.*Pass Config\("),
        ({"transport": "127.0.0.1:0"}, "must be an instance of pyraft.Transport"),
        (
            {"transport": None, "address": "127.0.0.1:0", "tls": "cert.pem"},
            r"must be a pyraft\.transport\.Tls",
        ),
    ],
    ids=["dict as config", "address as transport", "path as tls"],
)
def test_argument_of_wrong_type_is_rejected(tmp_path, options, text):
    with pytest.raises(ConfigError, match=text):
        open_alone(tmp_path, **options)


def test_the_status_asks_only_for_start_until_the_server_is_started(tmp_path):
    raft = open_alone(tmp_path)
    problems = raft.status().problems
    with raft:
        assert problems == ("this server has not been started: call start(), or use it in a with block",)
        assert problems[0] not in raft.status().problems


def test_apply_checks_the_command_then_the_server_then_the_timeout(tmp_path):
    raft = open_alone(tmp_path)
    size = raft.config.max_command_bytes
    for command, error in (
        ("x" * (size + 1), TypeError),
        (bytes(size + 1), CommandTooLargeError),
        (bytes(size), NotStartedError),
    ):
        with pytest.raises(error):
            raft.apply(command, timeout="soon")
    with raft, pytest.raises(ConfigError, match="soon"):
        raft.apply(b"x", timeout="soon")


@pytest.mark.parametrize("forward", [False, True])
def test_size_limit_applies_to_a_command_that_the_guard_has_rewritten(tmp_path, forward):
    def lengthen(data, timeout, forward, future, submit):
        submit(data + b"x", timeout)

    with open_alone(tmp_path, config=config(SINGLE_SERVER_TIMEOUT, max_command_bytes=1024)) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        RaftInternals(raft).guard_proposals(lengthen)

        with pytest.raises(CommandTooLargeError, match="is 1025 bytes"):
            raft.apply(bytes(1024), forward=forward)
        assert raft.apply(bytes(1023), forward=forward).result(WAIT_TIMEOUT) == 1
        # The gateway's own commands bypass the guard.
        assert RaftInternals(raft).apply(bytes(1024), b"").result(WAIT_TIMEOUT) == 2


class Awaited(Recorder):
    async def apply(self, log):
        return super().apply(log)


class Yielding(Recorder):
    def restore(self, source):
        yield source.read()


class Streaming(Recorder):
    async def apply(self, log):
        yield super().apply(log)


@pytest.mark.parametrize("kind", [Awaited, Yielding, Streaming])
def test_fsm_with_async_or_generator_methods_is_rejected(tmp_path, kind):
    """Calling such a method does not run its body, so commands would be acknowledged without being applied."""
    with pytest.raises(ConfigError, match=r"must be a plain function.*without async or yield"):
        open_alone(tmp_path, fsm=kind())


class WithHelpers(Recorder):
    """An FSM with helper methods whose names are special only in other base classes."""

    def apply_batch(self, logs):
        yield from logs

    async def store_configuration(self, path):
        pass


def test_methods_that_pyraft_does_not_call_are_not_validated(tmp_path):
    with open_alone(tmp_path, fsm=WithHelpers()) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.apply(b"x").result(WAIT_TIMEOUT)


def test_tls_argument_with_custom_transport_is_rejected(tmp_path):
    """The transport would silently use plain text."""
    with pytest.raises(ConfigError, match=r"plain text\. Omit tls here and pass it to InmemTransport"):
        open_alone(tmp_path, tls=make_tls(tmp_path, "n1"))


def test_async_with_works_in_coroutine(tmp_path):
    async def use():
        async with open_alone(tmp_path) as raft:
            await asyncio.to_thread(raft.wait_for_leader, WAIT_TIMEOUT)
            assert await raft.apply(b"x") == 1
        return raft

    assert asyncio.run(use()).wait_stopped(0)


def test_plain_with_in_coroutine_raises_without_masking_body_error(tmp_path):
    opened = []

    async def use(error):
        with open_alone(tmp_path) as raft:
            opened.append(raft)
            if error is not None:
                raise error

    with pytest.raises(WouldDeadlockError, match="use `async with` instead of `with`"):
        asyncio.run(use(None))
    assert opened.pop().wait_stopped(WAIT_TIMEOUT)
    with pytest.raises(KeyError, match="of the body"):
        asyncio.run(use(KeyError("of the body")))
    assert opened.pop().wait_stopped(WAIT_TIMEOUT)


def test_os_error_from_custom_transport_does_not_stop_server(monkeypatch, caplog):
    def raise_refused(*arguments):
        raise ConnectionRefusedError("no route")

    with Cluster(settings=config(0.2)) as cluster, monkeypatch.context() as patch:
        patch.setattr(InmemTransport, "pipeline", raise_refused)
        cluster.start(*cluster.members)
        former = eventually(lambda: next(filter(is_leader, cluster.members.values()), None))
        message = "network error in InmemTransport: ConnectionRefusedError('no route')"
        eventually(lambda: message in caplog.text, "the error is logged")
        patch.setattr(InmemTransport, "call", raise_refused)
        eventually(lambda: not is_leader(former), "the leader steps down")
        patch.undo()

        cluster.write(1)
        cluster.check_nothing_lost()


def is_leader(member):
    return member.raft.state is RaftState.LEADER


def test_partition_accepts_single_address():
    with Cluster(settings=config(0.2)) as cluster:
        former = cluster.start().leader()

        cluster.network.partition(former.address)

        eventually(lambda: not is_leader(former), "the leader steps down")


@pytest.mark.parametrize(
    "error", [NotLeaderError("n2", "n1", "n1:1"), NotLeaderError("n2"), LogNotFoundError(5)]
)
def test_errors_survive_pickle_and_copy(error):
    for other in (pickle.loads(pickle.dumps(error)), copy.copy(error)):  # noqa: S301
        assert (type(other), str(other), vars(other)) == (type(error), str(error), vars(error))


def test_conflicting_settings_error_suggests_both_fixes():
    with pytest.raises(ConfigError, match=r"Use at most 0\.1, or a heartbeat_timeout of at least 0\.5"):
        Config(heartbeat_timeout=0.1, election_timeout=0.1, leader_lease_timeout=0.5)


USE_OF_FUTURES = """
from concurrent.futures import as_completed, wait
from pathlib import Path
from pyraft import FSM, Raft
def open(folder: Path, fsm: FSM) -> Raft:
    return Raft.open(folder / "n1", id="n1", fsm=fsm, address="127.0.0.1:0")
def use(raft: Raft) -> list[object]:
    futures = [raft.apply(b"1"), raft.apply(b"2")]
    wait(futures)
    return [done.result() for done in as_completed(futures)]
"""
USE_OF_READ = """
from typing import Any, assert_type
class Counter(FSM):
    count = 0
    def apply(self, log: Any) -> None: ...
    def snapshot(self) -> bytes: return b""
    def restore(self, source: Any) -> None: ...
class Other(Counter): ...
class Subclass(Raft):
    def __enter__(self) -> Raft: return self
async def read(bare: Raft, subclass: Subclass, part: Any) -> tuple[list[Raft], list[Raft[FSM]]]:
    with Raft.open("n1", id="n1", fsm=Counter()) as opened:
        assert_type(opened.read(lambda fsm: fsm.count).result(), int)
        assert_type(opened.read(lambda: int("1")).result(), int)
    async with Raft(part, Other(), part, part, part, part) as built:
        assert_type(await built.read(lambda fsm: fsm), Other)
    bare.read(lambda fsm: fsm.anything)
    subclass.read(lambda fsm: fsm.anything)
    servers = [opened, built]
    return servers, [opened, built, bare, subclass]
"""
# These correct programs would be rejected if a result had the return type of the state machine's ``apply``.
USE_OF_APPLY = """
from typing import cast
class Register(FSM):
    def apply(self, log: Any) -> int | None: return 1 if log.data == b"get" else None
class Opaque(FSM):
    def apply(self, log: Any) -> object: return 1
class Total(FSM):
    def apply(self, log: Any) -> int: return 1
async def apply(register: Raft[Register], opaque: Raft[Opaque], total: Raft[Total]) -> int:
    first: int = register.apply(b"get").result()
    second: int = await opaque.apply(b"get")
    wait([total.apply(b"add"), total.verify_leader()])
    return first + second + cast(int, total.apply(b"add").result())
"""


@pytest.mark.nightly
def test_type_checker_knows_the_types_of_futures_and_of_the_fsm(tmp_path):
    (tmp_path / "use.py").write_text(USE_OF_FUTURES + USE_OF_READ + USE_OF_APPLY)
    # In this process, mypy would change the garbage collector's settings for all later tests.
    command = [sys.executable, "-m", "mypy", "--strict", "--config-file=", "--cache-dir=/dev/null", "use.py"]
    # On PYTHONPATH, pyraft counts as an installed package, whose own errors mypy does not report.
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
