"""Small slips in how the library is used: an error that says what to do, or what was meant."""

from __future__ import annotations

import asyncio
import copy
import pickle

import pytest
from mypy import api as mypy

from pyraft import Config, ConfigError, LogNotFoundError, NotLeaderError, Raft, RaftState, WouldDeadlockError
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.certificates import make_tls
from tests.support.clusters import ALONE, PATIENCE, Cluster, Recorder, config, eventually


def open_alone(folder, **options):
    usual = {"transport": InmemTransport(InmemNetwork(), "n1:1"), "config": config(ALONE), "fsm": Recorder()}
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
    ids=["a dict for settings", "an address for a transport", "a path for certificates"],
)
def test_a_thing_of_another_kind_is_refused(tmp_path, options, text):
    with pytest.raises(ConfigError, match=text):
        open_alone(tmp_path, **options)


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
def test_a_state_machine_that_nobody_would_run_is_refused(tmp_path, kind):
    """Calling it does nothing yet: commands would be acknowledged, and change nothing."""
    with pytest.raises(ConfigError, match=r"must be a plain function.*without async or yield"):
        open_alone(tmp_path, fsm=kind())


class WithHelpers(Recorder):
    """Names that mean something in other classes only."""

    def apply_batch(self, logs):
        yield from logs

    async def store_configuration(self, path):
        pass


def test_methods_that_pyraft_does_not_call_are_left_alone(tmp_path):
    with open_alone(tmp_path, fsm=WithHelpers()) as raft:
        raft.wait_for_leader(PATIENCE)
        raft.apply(b"x").result(PATIENCE)


def test_certificates_beside_a_transport_of_ones_own_are_refused(tmp_path):
    """It would speak plain text."""
    with pytest.raises(ConfigError, match=r"plain text\. Omit tls here and pass it to InmemTransport"):
        open_alone(tmp_path, tls=make_tls(tmp_path, "n1"))


def test_in_a_coroutine_a_server_is_used_with_async_with(tmp_path):
    async def use():
        async with open_alone(tmp_path) as raft:
            await asyncio.to_thread(raft.wait_for_leader, PATIENCE)
            assert await raft.apply(b"x") == 1
        return raft

    assert asyncio.run(use()).wait_stopped(0)


def test_in_a_coroutine_with_says_so_and_hides_no_error(tmp_path):
    opened = []

    async def use(error):
        with open_alone(tmp_path) as raft:
            opened.append(raft)
            if error is not None:
                raise error

    with pytest.raises(WouldDeadlockError, match="use `async with` instead of `with`"):
        asyncio.run(use(None))
    assert opened.pop().wait_stopped(PATIENCE)
    with pytest.raises(KeyError, match="of the body"):
        asyncio.run(use(KeyError("of the body")))
    assert opened.pop().wait_stopped(PATIENCE)


def test_an_error_that_a_users_transport_lets_out_costs_no_server(monkeypatch, caplog):
    def refuse(*arguments):
        raise ConnectionRefusedError("no route")

    with Cluster(settings=config(0.2)) as cluster, monkeypatch.context() as careless:
        careless.setattr(InmemTransport, "pipeline", refuse)
        former = cluster.start().leader()
        said = "network error in InmemTransport: ConnectionRefusedError('no route')"
        eventually(lambda: said in caplog.text, "the log says why")
        careless.setattr(InmemTransport, "call", refuse)
        eventually(lambda: not is_leader(former), "nobody can lead")
        careless.undo()

        cluster.write(1)
        cluster.check_nothing_lost()


def is_leader(member):
    return member.raft.state is RaftState.LEADER


def test_one_address_may_be_cut_off_by_its_name():
    with Cluster(settings=config(0.2)) as cluster:
        former = cluster.start().leader()

        cluster.network.partition(former.address)

        eventually(lambda: not is_leader(former), "it cannot lead")


@pytest.mark.parametrize(
    "error", [NotLeaderError("n2", "n1", "n1:1"), NotLeaderError("n2"), LogNotFoundError(5)]
)
def test_errors_say_the_same_in_another_process(error):
    for other in (pickle.loads(pickle.dumps(error)), copy.copy(error)):  # noqa: S301
        assert (type(other), str(other), vars(other)) == (type(error), str(error), vars(error))


def test_settings_that_contradict_each_other_name_both_ways_out():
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


@pytest.mark.slow
def test_type_checkers_take_our_futures_for_futures(tmp_path):
    (tmp_path / "use.py").write_text(USE_OF_FUTURES)
    printed, errors, code = mypy.run(["--strict", "--config-file=", str(tmp_path / "use.py")])
    assert code == 0, printed + errors
