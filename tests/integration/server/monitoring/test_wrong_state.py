"""Clients and operators of a cluster in which a member's state is wrong."""

import io
import json
import shutil
from hashlib import sha256

import pytest

from pyraft import Client, Log, LogType, Raft, VersionedFSM, WrongStateError
from pyraft.raft import RaftInternals
from pyraft.store import commands
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Cluster, config, eventually
from tests.support.http_clusters import agreed_leader, any_follower, running, send_http
from tests.support.offline_commands import pyraft
from tests.support.ports import free_addresses
from tests.support.serve_processes import run_cli

pytestmark = pytest.mark.quick


def is_refusing(raft):
    return RaftInternals(raft).refusal.is_active


def test_client_and_its_watch_move_on_and_only_a_diagnosis_reads_the_state(tmp_path):
    with running(tmp_path) as servers:
        odd = any_follower(servers)
        addresses = [odd.clients, *(server.clients for server in servers if server is not odd)]
        with Client(addresses, timeout=WAIT_TIMEOUT) as client, Client(addresses[1:]) as other:
            client._context.endpoints._start = 0  # It is otherwise random.
            other.put("colour", b"red").result(WAIT_TIMEOUT)
            watch = client.watch()
            assert next(watch).is_full
            odd.raft.read_index(WAIT_TIMEOUT).result()
            damage = commands.write({"colour": b"wrong"})
            odd.fsm.fsm.apply_batch([Log(odd.raft.applied_index, 2, LogType.COMMAND, damage)])
            odd.raft.verify_state(WAIT_TIMEOUT).result()
            eventually(lambda: is_refusing(odd.raft))

            assert odd.raft._node.duties.is_paused
            for path in "/v1/keys/colour", "/v1/keys/colour?max_age=inf", "/v1/watch", "/v1/export":
                response = send_http(odd, "GET", path)
                assert response.status == 503 and b"pyraft accept DIR" in response.body
            assert send_http(odd, "PUT", "/v1/keys/colour", b"green").status == 503
            assert b"colour" in send_http(odd, "GET", "/v1/export?max_age=inf").body
            assert other.get("colour").result(WAIT_TIMEOUT).value == b"red"
            replacement = next(changes for changes in watch if changes.is_full)
            assert replacement.puts["colour"].value == b"red"
            client.put("colour", b"blue").result()
            assert client.get("colour").result().value == b"blue"


def test_command_for_the_directory_of_a_refusing_member_names_another_at_once(tmp_path, capsys):
    with running(tmp_path) as servers:
        if (leader := agreed_leader(servers)) is servers[0]:
            leader.raft.leadership_transfer("n2").result(WAIT_TIMEOUT)
            agreed_leader(servers)
        odd = servers[0]
        assert send_http(odd, "PUT", "/v1/keys/colour", b"red").status == 204
        odd.raft.read_index(WAIT_TIMEOUT).result()
        damage = commands.write({"colour": b"wrong"})
        odd.fsm.fsm.apply_batch([Log(odd.raft.applied_index, 2, LogType.COMMAND, damage)])
        odd.raft.verify_state(WAIT_TIMEOUT).result()
        eventually(lambda: is_refusing(odd.raft))

        options = ["--servers", tmp_path / "n1", "--timeout", 60]
        for command in ["backup", tmp_path / "file"], ["get", "a"], ["put", "a", "b"], ["lock", "a", "true"]:
            assert run_cli([*command, *options], {})[0] == 3
            error = capsys.readouterr().err
            assert (
                "its state is wrong" in error
                and f"on n2 instead, or with --servers {servers[1].clients}" in error
            )
        assert run_cli(["backup", tmp_path / "file", "--max-age", "inf", *options], {})[0] == 0

        # The member still serves the commands for its repair, so those wait for the cluster.
        for server in servers[1:]:
            server._transfer_leadership = lambda: None
            server.stop()
        eventually(lambda: odd.raft.leader_id is None)
        for command, gives_up in (["members", "remove", "n1"], False), (["get", "a"], True):
            assert run_cli([*command, *options[:-1], 0.2], {})[0] == 3
            assert ("No other member is known" in capsys.readouterr().err) == gives_up


class Tally(VersionedFSM):
    def __init__(self, factor=1, wording="{}"):
        self.factor, self.wording, self.total = factor, wording, 0

    def apply(self, log):
        self.total += self.factor * int(log.data)
        return self.wording.format(self.total)

    def snapshot(self):
        return b"%d" % self.total

    def restore(self, source):
        self.total = int(source.read())

    def digest(self):
        return sha256(self.snapshot()).digest()


def silently_doubled():
    return Tally(2, "ok")


@pytest.fixture
def serve(tmp_path):
    """Return a function that opens a single server, after a first run that has applied one command."""
    (address,) = free_addresses(1)

    def open(fsm):
        options = {"address": address, "bootstrap": {"n1": address}, "config": config(SINGLE_SERVER_TIMEOUT)}
        return Raft.open(tmp_path, id="n1", fsm=fsm, **options)

    with open(Tally()) as raft:
        raft.apply(b"5", WAIT_TIMEOUT, forward=True).result()
    return open


def total(raft):
    return raft.read(lambda fsm: fsm.total, WAIT_TIMEOUT).result()


def test_replay_with_another_state_is_refused_until_the_previous_code_returns(serve):
    for _ in range(2):
        with serve(Tally(2)) as raft, pytest.raises(WrongStateError, match="its replay gave another outcome"):
            total(raft)

    with serve(Tally()) as raft:
        assert (total(raft), raft.status().problems) == (5, ())


def test_refusal_outlasts_a_snapshot_that_hides_the_changed_replay(serve, monkeypatch):
    monkeypatch.setattr("pyraft.core.apply.record.replay.KEPT_LOG_BYTES", 0)
    with serve(Tally(2)) as raft:
        eventually(lambda: is_refusing(raft))
        raft.snapshot().result(WAIT_TIMEOUT)

    with serve(Tally()) as raft, pytest.raises(WrongStateError, match="its replay gave another outcome"):
        total(raft)


def test_restore_ends_the_refusal_of_a_changed_replay(serve):
    with serve(Tally()) as raft:
        raft.apply(b"1", WAIT_TIMEOUT, forward=True).result()
        raft.backup(backup := io.BytesIO()).result(WAIT_TIMEOUT)
        raft.apply(b"1").result(WAIT_TIMEOUT)

    with serve(Tally(2)) as raft:
        eventually(lambda: is_refusing(raft) and raft.leader_id)
        raft.restore(io.BytesIO(backup.getvalue())).result(WAIT_TIMEOUT)
        assert total(raft) == 6
    with serve(Tally(2)) as raft:
        assert total(raft) == 6


def test_replay_with_reworded_results_is_served(serve):
    with serve(Tally(wording="total: {}")) as raft:
        assert total(raft) == 5


def test_accept_ends_the_refusal(serve, tmp_path, capsys):
    with serve(Tally(2)) as raft:
        assert isinstance(raft.read_index(WAIT_TIMEOUT).exception(), WrongStateError)
        assert "is in use" in pyraft(capsys, "accept", tmp_path, code=1).err

    assert "n1 will serve" in pyraft(capsys, "accept", tmp_path).out
    with serve(Tally(2)) as raft:
        assert (total(raft), raft.status().problems) == (10, ())


def test_running_member_records_its_hash_without_waiting_for_the_disk(tmp_path, monkeypatch):
    with Cluster(["n1"], root=tmp_path, fsm=Tally) as cluster:
        raft = cluster.start().leader().raft
        monkeypatch.setattr("pyraft.core.apply.record.replay.write_durably", lambda *_: pytest.fail("synced"))
        raft.apply(b"5").result(WAIT_TIMEOUT)

        eventually((tmp_path / "n1" / "pyraft.digests").exists)
        monkeypatch.undo()


def test_replay_with_equal_results_is_compared_with_a_verified_digest(tmp_path, capsys):
    factor = 1
    with Cluster(root=tmp_path, fsm=lambda: Tally(factor, "ok")) as cluster:
        leader = cluster.start().leader().raft
        leader.apply(b"5").result(WAIT_TIMEOUT)
        assert not leader.verify_state(WAIT_TIMEOUT).result().unchecked
        record = tmp_path / "n1" / "pyraft.digests"
        eventually(lambda: record.exists() and json.loads(record.read_text())["verified"])
        cluster.stop("n1")

        checked = pyraft(capsys, "check", tmp_path / "n1", "--fsm", f"{__name__}:silently_doubled", code=5)
        assert "had another digest in the original run" in "".join(checked)
        factor = 2
        odd = cluster.start("n1").members["n1"].raft
        eventually(lambda: RaftInternals(odd).refusal.verdict)
        assert odd.status().changed_replay is not None
        cluster.stop("n1")

        copy = shutil.copytree(tmp_path / "n1", tmp_path / "copy")
        warning = pyraft(capsys, "recover", copy, "--yes", "--no-copy").err
        assert "found the state of n1 to be wrong" in warning
        factor = 1
        odd = cluster.start("n1").members["n1"].raft
        eventually(lambda: not is_refusing(odd))
        assert total(odd) == 5


def test_recovered_server_keeps_its_log_until_the_changed_replay_is_accepted(serve, tmp_path, capsys):
    pyraft(capsys, "recover", tmp_path, "--yes", "--no-copy")
    with serve(Tally(2)) as raft:
        eventually(lambda: any("would make that permanent" in problem for problem in raft.status().problems))

    pyraft(capsys, "accept", tmp_path)
    with serve(Tally(2)) as raft:
        assert raft.apply(b"1", WAIT_TIMEOUT, forward=True).result() == "12"
