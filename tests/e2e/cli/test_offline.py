"""``pyraft log``, ``check`` and ``recover`` on the directory of a server that is down."""

from __future__ import annotations

import io
import json
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from pyraft import FSM, Config, Configuration, Log, LogType, Raft, bootstrap_cluster
from pyraft.cli import main
from pyraft.logstore import LMDBStore
from pyraft.logstore.offline import StoppedStore
from pyraft.server import Server
from pyraft.snapshots import FileSnapshotStore
from pyraft.store import commands, extensions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import PATIENCE, config, eventually
from tests.support.http_clusters import ask
from tests.support.ports import free_ports
from tests.unit.snapshots.helpers import begin

ESCAPES = "\x1b[2J\r\n\u202e"


def entries():
    """What a Store's log has, the odd things too."""
    write = commands.write
    return [
        {"data": write({"colour": b"red"}, ["old"], {"colour": 0}), "extensions": extensions.do()},
        {"data": write({ESCAPES: ESCAPES.encode()}), "extensions": extensions.do()},
        {"extensions": extensions.open_session(10)},
        {"data": commands.add("size", 5), "extensions": extensions.do(5, 1)},
        {"data": commands.take("nightly", 1, b"host7"), "extensions": extensions.do(5, 2)},
        {"data": commands.stock("mails", bytes(range(128, 168)))},
        {"extensions": extensions.end_session(5, 1)},
        {"type": LogType.BARRIER},
    ]


def make(folder, members=None, logs=None, close=True):
    """The directory of n1, whose members never ran."""
    store, snapshots = LMDBStore(folder, server_id="n1"), FileSnapshotStore(folder)
    members = members or {f"n{number}": f"10.0.0.{number}:7000" for number in (1, 2, 3)}
    transport = InmemTransport(InmemNetwork(), members["n1"])
    bootstrap_cluster(
        Config(local_id="n1"), store, store, snapshots, transport, Configuration.of_voters(members)
    )
    store.store_logs([Log(2, 1, LogType.NOOP)])
    for index, fields in enumerate(entries() if logs is None else logs, 3):
        store.store_logs([Log(index, 1, **fields)])
    if close:
        store.close()
    return store


def pyraft(capsys, *arguments, code=0):
    assert main(list(map(str, arguments))) == code, capsys.readouterr()
    return capsys.readouterr()


def state_of(folder):
    """All that may not change: names, bytes, times of writing."""
    found = {}
    for place, _, names in os.walk(folder):
        found[place] = os.stat(place).st_mtime_ns
        for name in names:
            path = os.path.join(place, name)
            with open(path, "rb") as file:
                found[path] = file.read(), os.stat(path).st_mtime_ns
    return found


def copy_of_killed(tmp_path):
    """As a server leaves it that was killed: the latest entries are in the journal only."""
    store = make(tmp_path / "running", close=False)
    shutil.copytree(tmp_path / "running", tmp_path / "n1")
    store.close()
    return tmp_path / "n1"


def test_entries_are_said_in_words_and_nothing_changes(tmp_path, capsys):
    folder = copy_of_killed(tmp_path)
    before = state_of(folder)
    said = pyraft(capsys, "log", folder).out
    lines = [line.split(None, 3)[3] for line in said.splitlines()[1:]]
    assert lines == [
        "members: n1 at 10.0.0.1:7000, n2 at 10.0.0.2:7000, n3 at 10.0.0.3:7000",
        "no-op from the new leader of term 1",
        "put 'colour' = 'red', delete 'old', if 'colour' has revision 0",
        r"put '\x1b[2J\r\n\u202e' = '\x1b[2J\r\n\u202e'",
        "open session with ttl 10 s",
        "session 5, command 1: add 5 to 'size'",
        "session 5, command 2: acquire lock 'nightly', note 'host7'",
        "enqueue in 'mails': 80 81 82 83 84 85 86 87 88 89 8a 8b 8c 8d 8e 8f … (40 bytes)",
        "end session 5: expired in term 1",
        "barrier",
    ]
    assert said.replace("\n", "").isprintable()
    some = pyraft(capsys, "log", folder, "--first", 3, "--last", 4, "--json").out.splitlines()
    assert [json.loads(line)["index"] for line in some] == [3, 4]
    assert "n1 is intact" in pyraft(capsys, "check", folder).out
    assert json.loads(pyraft(capsys, "check", folder, "--json").out)["last_index"] == 10
    assert state_of(folder) == before


def test_calls_of_a_replicated_and_anybody_elses_bytes(tmp_path, capsys):
    from pyraft import Replicated, command
    from pyraft.store.calls import encode_call

    class Accounts(Replicated):
        @command
        def deposit(self, account: str, amount: int) -> None: ...

    make(
        tmp_path, logs=[{"data": encode_call(Accounts.deposit, "ann", 5)}, {"data": b"+5"}, {"data": b"\xff"}]
    )
    lines = pyraft(capsys, "log", tmp_path).out.splitlines()[-3:]
    assert [line.split(None, 3)[3] for line in lines] == [
        "deposit('ann', 5)",
        "command '+5'",
        "command ff (1 bytes)",
    ]


class Counter(FSM):
    """Of a program whose operator has the command only."""

    def __init__(self):
        self.value = 0

    def apply(self, log):
        self.value += int(log.data)

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())


@pytest.mark.parametrize("has_snapshot", [False, True])
def test_a_state_that_nobody_here_understands_is_recovered_too(tmp_path, capsys, has_snapshot):
    address = f"127.0.0.1:{free_ports(1)[0]}"
    members = {"n1": address, "n2": "127.0.0.1:1", "n3": "127.0.0.1:2"}
    with closing(
        make(tmp_path / "n1", members, [{"data": b"%d" % number} for number in (5, 7, 30)], close=False)
    ):
        if has_snapshot:
            snapshots, transport = FileSnapshotStore(tmp_path / "n1"), InmemTransport(InmemNetwork(), address)
            with snapshots.create(1, 4, 1, Configuration.of_voters(members), 1, transport) as sink:
                sink.write(b"12")
    said = pyraft(capsys, "recover", tmp_path / "n1", "--yes").out
    assert "Start n2, n3 with empty directories" in said
    assert "add_voter" in said
    assert f"members: n1 at {address}\n" in pyraft(capsys, "check", tmp_path / "n1").out
    fsm = Counter()
    with Raft.open(tmp_path / "n1", id="n1", address=address, fsm=fsm, bootstrap=members) as raft:
        raft.wait_for_leader(PATIENCE)
        raft.barrier().result(PATIENCE)
        assert fsm.value == 42
        assert [one.id for one in raft.get_configuration().configuration.servers] == ["n1"]


def test_a_file_says_who_the_members_are(tmp_path, capsys):
    make(tmp_path / "n1")
    file = tmp_path / "members.json"
    for wrong in ("", "[]", '[{"id": "n9", "address": "10.0.0.9:7000"}]'):
        file.write_text(wrong)
        pyraft(capsys, "recover", tmp_path / "n1", file, "--yes", "--no-copy", code=2)
    file.write_text('[{"id": "n1", "address": "10.9.9.1:7000"}, {"id": "n2", "address": "10.9.9.2:7000"}]')
    assert "--id n3" in pyraft(capsys, "recover", tmp_path / "n1", file, "--yes", "--no-copy").out
    assert "members: n1 at 10.9.9.1:7000, n2 at 10.9.9.2:7000" in pyraft(capsys, "check", tmp_path / "n1").out


def test_where_no_copy_can_be_made_the_answer_says_how_to_go_on(tmp_path, capsys):
    directory = tmp_path / ("n" * 240)  # the copy's name would be too long
    make(directory)
    before = state_of(directory)
    assert "copy it elsewhere and use --no-copy" in pyraft(capsys, "recover", directory, "--yes", code=1).err
    assert state_of(directory) == before
    assert "done. Step 3" in pyraft(capsys, "recover", directory, "--yes", "--no-copy").out


@pytest.mark.skipif(not os.path.isdir("/dev/shm"), reason="there is no second disk on this system")
def test_a_copy_beside_a_volume_may_go_with_its_container(tmp_path, capsys):
    with TemporaryDirectory(dir="/dev/shm") as volume:
        make(Path(volume) / "n1")
        (tmp_path / "n1").symlink_to(Path(volume) / "n1")
        assert (
            "The copy is on a different file system"
            in pyraft(capsys, "recover", tmp_path / "n1", "--yes").out
        )


def test_a_server_that_started_while_somebody_was_asked_is_not_copied(tmp_path, capsys, monkeypatch):
    """As systemd starts it again."""
    make(tmp_path / "n1")
    started, asked = [], []

    def answer():
        asked.append("the first time nobody can")
        if len(asked) == 2:
            started.append(LMDBStore(tmp_path / "n1", server_id="n1"))
        return "yes\n"

    monkeypatch.setattr("sys.stdin", SimpleNamespace(readline=answer))
    assert "stop the server first" in pyraft(capsys, "recover", tmp_path / "n1", code=1).err
    assert not list(tmp_path.glob("n1.before-*"))
    started.pop().close()


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files away")
def test_what_root_recovers_stays_the_servers_own(tmp_path, capsys):
    """`sudo pyraft recover`, where the server runs as a user of its own."""
    make(tmp_path / "n1")
    owner = 4242
    for path in (tmp_path / "n1", *(tmp_path / "n1").rglob("*")):
        os.chown(path, owner, owner)
    pyraft(capsys, "recover", tmp_path / "n1", "--yes")
    assert list(tmp_path.glob("n1.before-*"))
    assert list(tmp_path.glob("n1/snapshots/*/state.bin"))
    assert {(path.stat().st_uid, path.stat().st_gid) for path in tmp_path.rglob("*")} == {(owner, owner)}


def test_no_extra_is_needed(tmp_path):
    make(tmp_path)
    program = (
        "import sys; sys.modules.update(dict.fromkeys(['uvicorn', 'httptools', 'prometheus_client']))\n"
        "from pyraft.cli import main\n"
        "sys.exit(any(main([name, *sys.argv[1:]]) for name in ('log', 'check', 'recover')))"
    )
    command = [sys.executable, "-c", program, str(tmp_path)]
    done = subprocess.run(command, input="yes\nyes\n", capture_output=True, text=True, timeout=PATIENCE)
    assert done.returncode == 0, done.stderr


def test_a_running_server_is_left_alone(tmp_path, capsys):
    with closing(make(tmp_path, close=False)):
        before = state_of(tmp_path)
        for command in (["log"], ["check"], ["recover", "--yes"]):
            said = pyraft(capsys, command[0], tmp_path, *command[1:], code=1).err
            assert f"process {os.getpid()}" in said
            assert "stop the server first" in said
        assert state_of(tmp_path) == before


def test_no_server_starts_while_somebody_looks(tmp_path):
    make(tmp_path)
    with (
        closing(StoppedStore(tmp_path)),
        pytest.raises(Exception, match="in use"),
    ):
        LMDBStore(tmp_path, server_id="n1")
    LMDBStore(tmp_path, server_id="n1").close()


@pytest.mark.parametrize("command", ["log", "check", "recover"])
def test_what_is_no_server_is_named_so_and_not_made_one(tmp_path, capsys, command):
    assert "right directory" in pyraft(capsys, command, tmp_path, code=2).err
    assert "right directory" in pyraft(capsys, command, tmp_path / "none", code=2).err
    assert list(tmp_path.iterdir()) == []


def flip(path, at):
    data = bytearray(path.read_bytes())
    data[at] ^= 0xFF
    path.write_bytes(data)


def test_damage_is_named_with_its_place_and_what_to_do(tmp_path, capsys):
    logs = [{"data": commands.write({f"key{number}": bytes(3000)})} for number in range(40)]
    make(tmp_path / "n1", logs=logs)
    data = (tmp_path / "n1" / "data.mdb").read_bytes()
    for number in (5, 25):
        flip(tmp_path / "n1" / "data.mdb", data.index(b"key%d" % number))
    before = state_of(tmp_path)
    said = pyraft(capsys, "check", tmp_path / "n1", code=5).out
    assert "ends with 8 does not match" in said
    assert "ends with 28 does not match" in said
    assert "To fix this: If the other servers have a quorum" in said
    assert len(json.loads(pyraft(capsys, "check", tmp_path / "n1", "--json", code=5).out)["damage"]) == 2
    pyraft(capsys, "log", tmp_path / "n1", code=5)
    pyraft(capsys, "recover", tmp_path / "n1", "--yes", code=5)
    assert state_of(tmp_path) == before


@pytest.mark.parametrize("name", ["pyraft.identity", "pyraft.journal", "data.mdb"])
def test_missing_files_are_damage(tmp_path, capsys, name):
    make(tmp_path)
    (tmp_path / name).unlink()
    assert name in pyraft(capsys, "check", tmp_path, code=5).out


def test_a_damaged_snapshot_is_named(tmp_path, capsys):
    with closing(make(tmp_path, close=False)), begin(FileSnapshotStore(tmp_path), 5, 1) as sink:
        sink.write(bytes(9000))
    assert "snapshot: the state after entry 5" in pyraft(capsys, "check", tmp_path).out
    (state,) = tmp_path.glob("snapshots/*/state.bin")
    flip(state, 77)
    assert str(state) in pyraft(capsys, "check", tmp_path, code=5).out


def test_a_lost_majority_is_brought_back(tmp_path, capsys, monkeypatch):
    """n1 is left of three: it asks twice, goes on alone, and the others come back empty."""
    ports = free_ports(2)
    addresses = {"n1": f"127.0.0.1:{ports[0]}", "n2": f"127.0.0.1:{ports[1]}", "n3": "127.0.0.1:1"}
    make(tmp_path / "n1", addresses)
    before = state_of(tmp_path / "n1")
    for typed, code in (("", 2), ("no\n", 1), ("yes\nno\n", 1)):
        monkeypatch.setattr("sys.stdin", io.StringIO(typed))
        pyraft(capsys, "recover", tmp_path / "n1", code=code)
        assert state_of(tmp_path / "n1") == before

    monkeypatch.setattr("sys.stdin", io.StringIO("yes\nyes\n"))
    said = pyraft(capsys, "recover", tmp_path / "n1")
    assert f"--id n2 --address {addresses['n2']} --join {addresses['n1']}" in said.out
    (copy,) = tmp_path.glob("n1.before-*")
    assert "'red'" in pyraft(capsys, "log", copy).out

    def server(id, **more):
        return Server(
            tmp_path / id, id=id, address=addresses[id], clients="127.0.0.1:0", config=config(1.0), **more
        )

    with server("n1", bootstrap=addresses) as first:
        eventually(lambda: ask(first, "GET", "/v1/keys/colour").body == b"red", "it leads and has the state")
        with server("n2", join=addresses["n1"]) as second:
            eventually(
                lambda: ask(second, "GET", "/v1/keys/colour?timeout=1").body == b"red", "n2 is a member"
            )
