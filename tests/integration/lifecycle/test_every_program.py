"""The tutorial's way of running a service, with every kind of state machine in each of its hosts.

A row is a kind from ``tests/support/word_lists.py`` under ``Raft.open`` or a ``Server``. A column is a test
here. Each runs n1 under ``pyraft.run`` with a ``Frontend`` and a leader's task, and n2 beside it.
"""

import asyncio
import os
import signal
import sys
import threading
from contextlib import ExitStack, suppress

import pytest
from fastapi import FastAPI

from pyraft import (
    CommandFailedError,
    ConfigError,
    Leases,
    NotAppliedError,
    OnDiskFSM,
    Raft,
    RaftState,
    Store,
    run,
)
from pyraft._program import run as steps
from pyraft.server import Frontend, Server
from pyraft.store.domain.machine import is_machine
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, elect, eventually
from tests.support.frontends import Served
from tests.support.offline_commands import pyraft
from tests.support.stopped_members import Member, State
from tests.support.word_lists import KINDS

MERGED = {"service-raft", "replicated-server", "sqlite-server"}
"""The rows that a merge runs. The others are nightly."""


def rows(names):
    ids = [f"{name}-{host}" for name in names for host in ("raft", "server")]
    cases = [pytest.param(id, marks=[] if id in MERGED else [pytest.mark.nightly]) for id in ids]
    return pytest.mark.parametrize("program", cases, indirect=True)


every_kind = rows(KINDS)
migrating_kinds = rows(name for name, kind in KINDS.items() if len(kind.classes) > 1)


class Program:
    """A service, and the steps that the tests share. ``n1``, ``n2`` and ``web`` exist while it runs."""

    def __init__(self, kind, host, folder, capsys):
        self.kind, self.host, self.folder, self._capsys = kind, host, folder, capsys
        self.before_write = lambda: None

    def run(self, script, work=None, version=1):
        """Call ``script`` on a thread once n1 leads, and then stop. ``work`` is the leader's task."""
        network, self.cls = InmemNetwork(), self.kind.classes[version - 1]

        async def serve(opened, stopping):
            self.n1, self.web, self.stopping = self._member(opened), Served(b""), stopping
            self._client = self.n1.server and self.n1.server.client(timeout=WAIT_TIMEOUT)
            await asyncio.to_thread(self.lead, self.n1)
            frontend = Frontend(self.n1.raft, self._app())
            serving = asyncio.create_task(
                frontend.serve(self.web.address, stopping, on_leader=work, interval=0.01)
            )
            try:
                await asyncio.to_thread(eventually, self.web.is_open)
                await asyncio.to_thread(script)
            finally:
                stopping.set()
                await serving

        with ExitStack() as stack:
            self.n2 = self._member(stack.enter_context(self._open("n2", network)))
            stack.enter_context(self.n2.serving_operators())
            run(lambda: self._open("n1", network), serve, grace=WAIT_TIMEOUT)
            assert self.n1.raft.state is RaftState.SHUTDOWN and self.n1.raft.failure is None

    def _open(self, id, network):
        options = {"id": id, "fsm": self.cls(), "bootstrap": {"n1": "n1", "n2": "n2"}, "config": config()}
        options["transport"] = InmemTransport(network, id)
        if self.host == "raft":
            return Raft.open(self.folder / id, **options)
        return Server(self.folder / id, clients=None, hold_migrations=True, **options)

    def _member(self, opened):
        if isinstance(opened, Raft):
            return Member(self.kind, opened, None)
        return Member(self.kind, opened.raft, opened)

    @property
    def has_call_once(self):
        return self.host == "server" and is_machine(self.cls())

    def _app(self):
        app = FastAPI()

        @app.post("/{word}")
        async def add(word: str) -> None:
            await asyncio.to_thread(self.before_write)
            if self.has_call_once:
                await self._client.call_once("ann", word * 16, self.cls.add, word)
            else:
                await self.n1.raft.apply(self.encode(word), WAIT_TIMEOUT, forward=True)

        return app

    def encode(self, word, version=None):
        return self.kind.encode(self.kind.classes[version - 1] if version else self.cls, word)

    def post(self, word):
        assert self.web.send(f"POST /{word}").status_code == 200

    def lead(self, member):
        rafts = self.n1.raft, self.n2.raft
        if (leader := elect(rafts)) is not member.raft:
            leader.leadership_transfer(member.raft.config.local_id).result(WAIT_TIMEOUT)
        eventually(lambda: elect(rafts) is member.raft)

    def pyraft(self, command, *arguments):
        return pyraft(self._capsys, command, self.folder / "n1", *arguments)

    def state(self):
        """Return the state, after checking that both members have it."""
        state = self.n1.state()
        assert self.n2.state() == state
        return state


@pytest.fixture
def program(request, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(steps, "exit_now", lambda code, message: pytest.fail(message))
    (name, host), interval = request.param.rsplit("-", 1), sys.getswitchinterval()
    yield Program(KINDS[name], host, tmp_path, capsys)
    sys.setswitchinterval(interval)


@every_kind
def test_routes_write_on_a_leader_and_on_a_follower(program):
    def script():
        program.post("ant")
        program.lead(program.n2)
        program.post("bee")
        if program.has_call_once or hasattr(program.cls(), "retries"):
            program.post("ant")
        assert program.state() == State(("ant", "bee"))
        program.pyraft("status", "--strict")

    program.run(script)


@every_kind
def test_the_leaders_task_writes_once_in_each_leadership(program):
    tokens = []

    async def work(raft, token):
        if token not in tokens:
            await raft.apply(program.encode(f"led{len(tokens)}"), token=token)
            tokens.append(token)

    def script():
        eventually(lambda: tokens)
        program.lead(program.n2)
        program.lead(program.n1)
        eventually(lambda: len(tokens) == 2)
        with pytest.raises(NotAppliedError):
            program.n1.raft.apply(program.encode("late"), token=tokens[0]).result(WAIT_TIMEOUT)
        assert program.state() == State(("led0", "led1"))

    program.run(script, work)


@every_kind
def test_a_lease_is_renewed_and_then_expires(program):
    def holders(fsm):
        words = program.kind.read(fsm.fsm if program.host == "server" else fsm)
        return [word for word in words if not word.startswith("no-") and f"no-{word}" not in words]

    def script():
        options = {"ttl": 0.6, "holders": holders, "expire": lambda name: program.encode(f"no-{name}")}
        _, leases = (Leases(member.raft, **options) for member in (program.n1, program.n2))
        # A stall can let a lease expire before its first renewal, so several workers may have to join.
        for name in map(str, range(100)):
            program.post(name)
            renewal = leases.renew(name)
            if not renewal.exception(WAIT_TIMEOUT) and renewal.result():
                break
        else:
            pytest.fail("no lease was renewed")
        eventually(lambda: f"no-{name}" in program.n2.state().words)
        renewal = eventually(lambda: (each := leases.renew(name)).exception(WAIT_TIMEOUT) is None and [each])
        assert not renewal[0].result()

    program.run(script)


@every_kind
def test_a_stop_hands_over_and_finishes_a_request_that_the_next_start_has(program):
    def terminate():
        os.kill(os.getpid(), signal.SIGTERM)
        eventually(program.stopping.is_set)
        assert eventually(lambda: program.n2.raft.state is RaftState.LEADER)

    def script():
        program.post("ant")
        program.before_write = terminate
        program.post("bee")

    def check():
        assert program.state() == State(("ant", "bee"))

    program.run(script)
    # The last snapshot of a ``Server`` spares the next release a replay.
    if program.host == "server" and not issubclass(program.cls, OnDiskFSM | Store):
        assert any((program.folder / "n1" / "snapshots").iterdir())
    program.run(check)


@every_kind
def test_a_restore_cancels_the_leaders_task_and_fences_out_its_token(program):
    backup, tokens, is_canceled = program.folder / "backup", [], threading.Event()

    async def work(raft, token):
        with pytest.raises(ConfigError, match="would restore again"):
            raft.restore(backup)
        tokens.append(token)
        try:
            await asyncio.Event().wait()
        finally:
            is_canceled.set()

    def script():
        program.post("ant")
        program.pyraft("backup", backup)
        program.post("bee")
        eventually(lambda: tokens)
        program.pyraft("restore", backup, "--yes")
        eventually(lambda: len(tokens) == 2)
        assert is_canceled.is_set() and tokens[0] < tokens[1]
        with pytest.raises(NotAppliedError):
            program.n1.raft.apply(program.encode("late"), token=tokens[0]).result(WAIT_TIMEOUT)
        program.n1.raft.apply(program.encode("led"), token=tokens[1]).result(WAIT_TIMEOUT)
        if program.has_call_once:  # The restore has ended the client's session, so the caller must repeat.
            assert program.web.send("POST /cat").status_code in (200, 503)
        program.post("cat")
        assert program.state() == State(("ant", "led", "cat"))

    program.run(script, work)


@migrating_kinds
def test_a_migration_runs_beside_the_leaders_task(program):
    written = []

    async def work(raft, token):
        word, version = f"led{len(written)}", (await asyncio.to_thread(program.n1.state)).version
        with suppress(CommandFailedError):  # The migration may overtake a call of the old class.
            await raft.apply(program.encode(word, version), token=token)
            written.append(word)

    def script():
        eventually(lambda: written)
        assert program.n2.state().version == 1
        program.pyraft("migrate")
        program.post("bee")
        count = len(written)
        eventually(lambda: len(written) > count + 1)
        program.lead(program.n2)
        state = program.state()
        assert state.version == 2 and {"ant", "led0", "BEE", written[-1].upper()} <= {*state.words}
        # The transfer may have canceled the task while its last command was in flight.
        led = [word.lower() for word in state.words if word not in ("ant", "BEE")]
        assert led in (written, [*written, f"led{len(written)}"])

    program.run(lambda: program.post("ant"))
    program.run(script, work, version=2)
