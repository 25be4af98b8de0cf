"""A server with a plain FSM that restarts after an edit of its source file."""

import os
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from types import ModuleType

import pytest

from pyraft import Config, ConfigError, Configuration, Raft, WrongStateError, recover_cluster
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport, TcpTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config, eventually
from tests.support.offline_commands import pyraft
from tests.support.ports import free_addresses
from tests.support.releases import PREVIOUS, code_of

TILL = """
from pyraft import FSM

class Till(FSM):
    total = 0

    def apply(self, log):
        if not log.data[0]:
            raise ValueError("nothing to add")
        self.total += (log.data[0] - {fee}) * {unit}
        return f"{word} {{self.total}}"

    def snapshot(self):
        return b"%d" % (self.total // {unit})

    def restore(self, source):
        self.total = int(source.read()) * {unit}
"""
IN_PREVIOUS_RELEASE = """
import sys
from pyraft import Raft
from pyraft.transport import TcpTransport
from till import Till

with Raft.open("data", id="n1", fsm=Till(), transport=TcpTransport("127.0.0.1:0")) as raft:
    raft.wait_for_leader(60)
    print(raft.apply(bytes([11]), 60).result(), raft.status().changed_replay, raft._node.context.fsm.replay.compared)
print(sys.modules["pyraft"].__file__)
"""


@pytest.fixture
def till(tmp_path, monkeypatch):
    """Return a function that writes the source file of a release, and creates an instance from it."""

    def load(fee, word="total", unit=1):
        module = ModuleType("till")
        module.__file__ = str(path := tmp_path / "till.py")
        path.write_text(source := TILL.format(fee=fee, word=word, unit=unit))
        monkeypatch.setitem(sys.modules, "till", module)
        exec(source, vars(module))
        return module.Till()

    return load


def serve(home, fsm):
    transport = TcpTransport("127.0.0.1:0")
    options = {"transport": transport, "bootstrap": {"n1": transport.local_address}}
    return Raft.open(home, id="n1", fsm=fsm, config=config(SINGLE_SERVER_TIMEOUT), **options)


def total(home, fsm, *amounts):
    with serve(home, fsm) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        for amount in amounts:
            raft.apply(bytes([amount])).exception(WAIT_TIMEOUT)
        return raft.read(lambda till: till.total, WAIT_TIMEOUT).result()


@pytest.fixture
def home(tmp_path, till):
    assert total(tmp_path / "data", till(fee=1), 5, 0, 80) == 83
    return tmp_path / "data"


@pytest.mark.quick
def test_edited_fee_is_refused_until_the_previous_code_returns(home, till):
    assert total(home, till(fee=1, word="sum")) == 83

    with pytest.raises(WrongStateError, match=r"`pyraft accept DIR`.* entry 3 now stores") as refused:
        total(home, till(fee=2))
    assert "gives the original number again, unless that number is local" in str(refused.value)
    assert "the only member" in str(refused.value) and "another member" not in str(refused.value)
    assert total(home, till(fee=1)) == 83


def test_edited_fee_is_served_once_it_is_accepted(home, till, capsys):
    with pytest.raises(WrongStateError):
        total(home, till(fee=2))

    pyraft(capsys, "accept", home)

    assert total(home, till(fee=2)) == total(home, till(fee=2)) == 81


def test_restore_ends_the_refusal(home, till, tmp_path):
    with serve(tmp_path / "other", till(fee=1)) as raft:
        raft.apply(bytes([8]), WAIT_TIMEOUT, forward=True).result()
        raft.backup(tmp_path / "backup").result(WAIT_TIMEOUT)

    with serve(home, till(fee=2)) as raft:
        assert isinstance(raft.read(id, WAIT_TIMEOUT).exception(), WrongStateError)
        raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)
        assert raft.read(lambda till: till.total, WAIT_TIMEOUT).result() == 7
    assert total(home, till(fee=2)) == 7


def test_new_unit_is_served_once_the_majority_has_an_equal_snapshot(tmp_path, till, caplog):
    members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))

    def start(id, fsm):
        options = {"transport": TcpTransport(members[id]), "bootstrap": members, "config": config()}
        return stack.enter_context(Raft.open(tmp_path / id, id=id, fsm=fsm, **options))

    def cents():
        with suppress(WrongStateError):
            return edited.read(lambda till: till.total, WAIT_TIMEOUT).result()

    with ExitStack() as stack:
        *_, last = [start(id, till(fee=1)) for id in members]
        last.apply(bytes([6]), WAIT_TIMEOUT, forward=True).result()
        last.shutdown().result(WAIT_TIMEOUT)
        edited = start("n3", till(fee=1, unit=100))

        assert eventually(cents, "the edited member serves") == 500
        eventually(lambda: "the changed replay was accepted" in caplog.text, "the replay is accepted")


def test_check_finds_an_edited_fee(home, till, capsys):
    till(fee=1, word="sum")
    pyraft(capsys, "check", home, "--fsm", "till:Till")

    till(fee=2)
    assert "replays differently: entry 3 " in "".join(
        pyraft(capsys, "check", home, "--fsm", "till:Till", code=5)
    )


def test_recovery_refuses_an_edited_fee(home, till):
    def recover(fsm):
        transport, members = InmemTransport(InmemNetwork(), "n1:1"), Configuration.of_voters({"n1": "n1:1"})
        with closing(LMDBStore(home)) as store:
            snapshots = FileSnapshotStore(home)
            recover_cluster(Config(local_id="n1"), fsm, store, store, snapshots, transport, members)

    with pytest.raises(ConfigError, match="entry 3 has another result"):
        recover(till(fee=2))
    recover(fsm := till(fee=1, word="sum"))
    assert fsm.total == 83


@pytest.mark.promise
def test_previous_release_compares_frames_with_samples_and_keeps_them(home, till):
    done = subprocess.run(
        [sys.executable, "-B", "-c", IN_PREVIOUS_RELEASE],
        cwd=home.parent,
        env=os.environ | {"PYTHONPATH": str(code_of(PREVIOUS))},
        stdout=subprocess.PIPE,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=True,
    )

    assert done.stdout.startswith(f"total 93 None 5\n{code_of(PREVIOUS)}")
    assert total(home, till(fee=1)) == 93
    with pytest.raises(WrongStateError):
        total(home, till(fee=2))
