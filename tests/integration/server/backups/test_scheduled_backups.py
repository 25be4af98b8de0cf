"""``pyraft backup --keep`` and ``--every`` against running members."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager
from hashlib import sha256
from pathlib import Path

import pytest

from pyraft import FSM, command
from pyraft.cli import backup_schedule, main
from pyraft.server import AccessList, Server
from pyraft.server.http import routes
from pyraft.snapshots.backup_file import check_backup
from pyraft.status import Divergence
from pyraft.store import SqliteFSM
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, send_http
from tests.support.ports import free_addresses
from tests.support.project import PROJECT


class Shop(SqliteFSM):
    schema = "CREATE TABLE archive (name TEXT); CREATE INDEX names ON archive (name)"

    @command
    def add(self, name: str) -> None:
        self.db.execute("INSERT INTO archive VALUES (?)", (name,))


class Job:
    """A folder of backups, and a cluster that can be started again on the same directories and addresses."""

    def __init__(self, root, capsys):
        self.root, self.folder, self.capsys = root, root / "backups", capsys
        self.addresses = free_addresses(3)
        self.folder.mkdir()

    @contextmanager
    def cluster(self, size=1, fsm=lambda: None, **options):
        members = {f"n{number}": address for number, address in enumerate(self.addresses[:size], 1)}
        options |= {"bootstrap": members, "config": config(), "clients": "127.0.0.1:0", "tls": False}
        with ExitStack() as stack:
            servers = [
                stack.enter_context(Server(self.root / id, id=id, address=address, fsm=fsm(), **options))
                for id, address in members.items()
            ]
            agreed_leader(servers)
            yield servers
            for server in servers:  # The leader would wait for a successor that has just stopped.
                server._transfer_leadership = lambda: None

    @property
    def files(self):
        return set(os.listdir(self.folder))

    def arguments(self, servers, *options, keep=2):
        clients = ",".join(server.clients for server in servers)
        words = "backup", self.folder, "--keep", keep, "--servers", clients, "--timeout", WAIT_TIMEOUT
        return [*map(str, (*words, *options))]

    def run(self, servers, *options, keep=2, code=0):
        self.capsys.readouterr()
        result, output = main(self.arguments(servers, *options, keep=keep)), self.capsys.readouterr()
        assert result == code, output.err
        return output

    def add(self, *servers, keep=2):
        """Append an entry, take a backup from one of ``servers``, and return the file's name."""
        advance(servers[-1])
        return Path(json.loads(self.run(servers, "--json", keep=keep).out)["file"]).name


@pytest.fixture
def job(tmp_path, capsys):
    return Job(tmp_path, capsys)


def advance(server):
    """Append an entry. Only the leader accepts a barrier, but any of several members can verify."""
    raft = server.raft
    (raft.barrier() if len(raft.status().configuration.servers) == 1 else raft.verify_state()).result(
        WAIT_TIMEOUT
    )


def saved_at(server):
    return server.raft.metrics()["backup_timestamp_seconds"]


def report_divergence(server):
    divergence = Divergence(kind="state", members=("n1",), has_majority=True, first_index=1, last_index=2)
    server.raft._node.context.divergences.report(divergence)


def test_the_newest_files_and_all_files_of_the_operator_remain(job):
    with job.cluster() as (server,):
        assert main(["backup", str(job.root / "n1"), str(job.folder / "by-hand.backup")]) == 0
        assert saved_at(server) == 0  # One backup by hand must not raise an alert a day later.
        began, first = time.time(), job.add(server)
        assert began <= saved_at(server) <= time.time()
        shutil.copy(job.folder / first, job.folder / f"keep-{first}")
        second = job.add(server)
        advance(server)
        saved, deleted = job.run([server]).out.splitlines()
        third = Path(saved.partition(":")[0]).name

        assert deleted == f"deleted {first}"
        assert job.files == {"by-hand.backup", f"keep-{first}", second, third}
        advance(server)
        assert json.loads(job.run([server], "--json", keep=1).out)["deleted"] == [second, third]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("backups --keep 0", "at least 1"),
        ("backups --every 1h", "--every needs --keep"),
        ("backups --keep 2 --every 0", "between one second and 365 days"),
        ("backups --keep 2 --every 8761h", "between one second and 365 days"),
        ("backups --keep 2 --max-age inf", "excludes --max-age"),
        ("backups", "add --keep N"),
        ("unmounted --keep 2", "create it first"),
        ("unmounted --keep 2 --every 1h", "create it first"),
        ("{data} --keep 2", "would be lost with it"),
        ("{data}/snapshots --keep 2", "would be lost with it"),
        ("link --keep 2", "would be lost with it"),
    ],
)
def test_wrong_options_are_refused(job, server, arguments, message, monkeypatch):
    monkeypatch.chdir(job.root)
    data = Path(server._directory)
    Path("link").symlink_to(data / "snapshots")

    assert main(["backup", *arguments.format(data=data).split(), "--servers", server.clients]) == 2
    assert message in job.capsys.readouterr().err
    assert (job.files, sorted(os.listdir()), [*data.rglob("*.backup")]) == (set(), ["backups", "link"], [])


@pytest.mark.parametrize("fsm", [lambda: None, Shop], ids=["memory", "sqlite"])
def test_every_member_remembers_a_restore_after_a_snapshot_and_a_restart(job, fsm):
    with job.cluster(3, fsm) as servers:
        original = [job.add(servers[0]) for _ in range(2)]
        agreed_leader(servers).raft.restore(job.folder / original[0]).result(WAIT_TIMEOUT)
        advance(agreed_leader(servers))
        for server in servers:
            server.raft.snapshot().result(WAIT_TIMEOUT)
    with job.cluster(3, fsm) as servers:
        for server in servers:  # No earlier run has seen the restore.
            new = job.add(server, keep=1)
            assert job.files == {*original, new}
            (job.folder / new).unlink()
        later = [job.add(server) for server in servers]
        assert job.files == {*original, *later[1:]}
        assert "keeps 2 more from another cluster, or from before a restore" in job.run(servers).err


def test_a_run_that_waits_for_a_restore_keeps_the_earlier_history(job, monkeypatch):
    is_loading, has_request = threading.Event(), threading.Event()

    class Slow(FSM):
        def apply(self, log):
            pass

        def snapshot(self):
            return b"state"

        def restore(self, source):
            is_loading.set()
            assert has_request.wait(WAIT_TIMEOUT)

    with job.cluster(fsm=Slow) as (server,):
        earlier, find = job.add(server), routes._backups
        restore = server.raft.restore(job.folder / earlier)
        assert is_loading.wait(WAIT_TIMEOUT)
        monkeypatch.setattr(routes, "_backups", lambda gateway: has_request.set() or find(gateway))
        job.run([server], keep=1)
        restore.result(WAIT_TIMEOUT)

    assert len(job.files - {earlier}) == len(job.files) - 1 == 1


def test_the_files_from_before_a_recovery_remain(job):
    with job.cluster(3) as servers:
        original = [job.add(servers[0]) for _ in range(2)]
    (members := job.root / "members.json").write_text(json.dumps([{"id": "n1", "address": job.addresses[0]}]))
    assert main(["recover", str(job.root / "n1"), str(members), "--yes"]) == 0
    with job.cluster() as (server,):
        eventually(lambda: server.raft.commit_index > 10**9, "the recovery has left its gap")
    with job.cluster() as (server,):
        later = [job.add(server) for _ in range(3)]

    assert job.files == {*original, *later[1:]}


def test_the_files_of_an_emptied_cluster_remain(job):
    with job.cluster() as (server,):
        original = [job.add(server) for _ in range(2)]
    shutil.rmtree(job.root / "n1")
    with job.cluster() as (server,):
        while server.raft.last_index <= check_backup(job.folder / original[-1]).index:
            advance(server)
        later = [job.add(server) for _ in range(3)]

    assert job.files == {*original, *later[1:]}


def test_copies_of_a_diverged_member_neither_pile_up_nor_displace_good_files(job):
    with job.cluster() as (server,):
        good, reported = [job.add(server) for _ in range(2)], saved_at(server)
        report_divergence(server)
        for _ in range(2):
            advance(server)
            assert "nothing was deleted" in job.run([server], keep=1, code=5).err
        [copy] = job.files - set(good)
        assert copy.startswith("diverged-") and (len(job.files), saved_at(server)) == (3, reported)
    with job.cluster() as (server,):
        new = job.add(server)

    assert job.files == {copy, good[1], new}


def test_a_corrupt_database_gives_no_backup_and_the_next_member_does(job):
    with job.cluster(3, Shop) as servers:
        with servers[0].client(timeout=WAIT_TIMEOUT) as client:
            client.call(Shop.add, "ann").result()
        good = job.add(servers[0])
    state = job.root / "n1" / "state"
    path = state / (state / "CURRENT").read_text().strip()
    query = "SELECT rootpage, page_size FROM sqlite_master, pragma_page_size WHERE name = 'names'"
    [(page, size)] = (db := sqlite3.connect(path)).execute(query)
    db.close()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes(size), (page - 1) * size)

    with job.cluster(3, Shop) as (corrupt, healthy, _):
        refused = send_http(corrupt, "GET", f"/v1/backup?timeout={WAIT_TIMEOUT}")
        assert refused.status == 503 and f"{path} is corrupt" in refused.json["error"]
        job.run([corrupt], "--timeout", 0.5, keep=1, code=3)
        assert (job.files, saved_at(corrupt)) == ({good}, 0)

        new = job.add(corrupt, healthy, keep=1)
        assert (job.files, saved_at(corrupt)) == ({new}, 0) and saved_at(healthy) > 0


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(("step", "code", "added"), [("fsync", 3, 0), ("replace", 3, 0), ("unlink", 1, 1)])
def test_a_disk_error_deletes_nothing_and_is_not_reported_as_a_backup(job, monkeypatch, step, code, added):
    real = getattr(os, step)

    def fail_in_folder(target, *rest, **options):
        path = os.readlink(f"/proc/self/fd/{target}") if isinstance(target, int) else os.fspath(target)
        if path.startswith(str(job.folder)):
            raise OSError("the disk has failed")
        return real(target, *rest, **options)

    with job.cluster() as (server,), monkeypatch.context() as patch:
        good, reported = job.add(server), saved_at(server)
        advance(server)
        for name in ["fsync", "fdatasync"] if step == "fsync" else [step]:
            patch.setattr(os, name, fail_in_folder)
        assert "the disk has failed" in job.run([server], keep=1, code=code).err
        assert good in job.files and (len(job.files), saved_at(server)) == (1 + added, reported)


def test_only_an_administrator_can_report_a_backup(job):
    tokens = [(right, right, sha256(right.encode()).hexdigest()) for right in ("write", "admin")]
    with job.cluster(rights=AccessList(tokens)) as (server,):
        for token, status in ("write", 403), ("admin", 204):
            assert saved_at(server) == 0
            response = send_http(server, "POST", "/v1/backup-saved", Authorization=f"Bearer {token}")
            assert response.status == status


def test_a_member_without_the_route_for_reports_is_backed_up(job, server, monkeypatch):
    monkeypatch.delitem(routes._ROUTES, "backup-saved")

    assert job.files == set() and {job.add(server)} == job.files and saved_at(server) == 0


STOP_AT_STEP = """
import os, sys
from pyraft.cli import main

def guarded(call):
    def step(*arguments, **options):
        if call.__name__ == sys.argv[1]:
            os.kill(os.getpid(), int(sys.argv[2]))
        return call(*arguments, **options)
    return step

os.replace, os.unlink = guarded(os.replace), guarded(os.unlink)
sys.exit(main(sys.argv[3:]))
"""


@pytest.mark.parametrize(
    ("step", "number", "code", "left"),
    [
        ("replace", signal.SIGKILL, -9, 2),
        ("replace", signal.SIGTERM, 143, 1),
        ("unlink", signal.SIGKILL, -9, 2),
    ],
)
def test_a_stopped_run_loses_nothing_and_the_next_run_tidies_up(job, server, step, number, code, left):
    good = job.add(server)
    advance(server)
    command = [sys.executable, "-c", STOP_AT_STEP, step, str(number.value), *job.arguments([server], keep=1)]

    assert subprocess.run(command, cwd=PROJECT, timeout=WAIT_TIMEOUT).returncode == code

    assert good in job.files and len(job.files) == left
    assert {job.add(server, keep=1)} == job.files


class Clock:
    """The time of ``--every``. Each pause ends at once and runs a step. SIGTERM follows the last."""

    def __init__(self, monkeypatch, *steps):
        self.now, self.pauses, self._steps = 1_800_000_000.0, [], iter(steps)
        monkeypatch.setattr(backup_schedule, "time", self)

    def time(self):
        return self.now

    monotonic = time

    def sleep(self, seconds):
        self.pauses.append(seconds)
        self.now += seconds
        next(self._steps, lambda: signal.raise_signal(signal.SIGTERM))()


def repeat(job, server):
    handler = signal.getsignal(signal.SIGTERM)
    with pytest.raises(SystemExit) as exit:
        main(job.arguments([server], "--every", "1h", keep=3))
    assert exit.value.code == 0 and signal.getsignal(signal.SIGTERM) == handler


def test_every_takes_a_backup_per_interval_and_a_restart_adds_none(job, server, monkeypatch):
    clock = Clock(monkeypatch, *[lambda: advance(server)] * 4)
    repeat(job, server)
    assert job.capsys.readouterr().out.count("verified") == 5 and len(files := job.files) == 3
    assert all(3240 <= pause <= 3600 for pause in clock.pauses)

    clock.now -= clock.pauses[-1] - 600  # This run could also be another member's sidecar.
    repeat(job, server)

    assert job.files == files and 3240 - 601 <= clock.pauses[-1] <= 3600 - 600


def test_every_outlasts_a_missing_folder_and_a_diverged_member(job, monkeypatch):
    away = job.root / "away"
    with job.cluster() as (server,):
        steps = (
            lambda: job.folder.rename(away),
            lambda: away.rename(job.folder),
            lambda: report_divergence(server),
        )
        clock = Clock(monkeypatch, *steps)
        repeat(job, server)

    assert clock.pauses[1::2] == [60, 3600] and len(job.files) == 3
    assert job.capsys.readouterr().err.count("The next attempt is in") == 2
