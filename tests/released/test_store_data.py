"""The directory and the backup of a released key-value store open intact. make_store_data.py wrote them."""

import json
import tarfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from pyraft import Config, Raft, Sessions, Store
from pyraft.snapshots.backup_file import read_backup
from pyraft.store import commands, extensions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.released.make_store_data import ROUNDS, TIMEOUT, apply, state_of


@pytest.fixture(params=["3a9a34c"])
def released(request, tmp_path):
    """Unpack the archive into ``tmp_path`` and return what the release recorded."""
    with tarfile.open(Path(__file__).parent / "data" / "store" / f"{request.param}.tar.xz") as tar:
        tar.extractall(tmp_path)  # noqa: S202  (our own archive)
    return json.loads((tmp_path / "released.json").read_text())


@contextmanager
def opened(directory, address):
    store = Store()
    sessions = Sessions(store)
    config = Config(heartbeat_timeout=0.3, election_timeout=0.3, leader_lease_timeout=0.3)
    transport = InmemTransport(InmemNetwork(), address)
    with Raft.open(
        directory, id="n1", fsm=sessions, transport=transport, bootstrap={"n1": address}, config=config
    ) as raft:
        raft.wait_for_leader(TIMEOUT)
        raft.barrier().result(TIMEOUT)
        yield raft, sessions, store


def test_directory_has_the_full_state_before_and_after_a_new_snapshot(released, tmp_path):
    assert all(released["directory"].values())

    with opened(tmp_path / "n1", released["address"]) as (raft, sessions, store):
        assert state_of(sessions, store) == released["directory"]
        raft.snapshot().result(TIMEOUT)
    with opened(tmp_path / "n1", released["address"]) as (raft, sessions, store):
        assert state_of(sessions, store) == released["directory"]


@pytest.mark.parametrize("name", ROUNDS)
def test_a_retried_command_of_a_released_session_is_not_applied_again(released, tmp_path, name):
    with opened(tmp_path / "n1", released["address"]) as (raft, _, store):
        retry = extensions.do(released[name]["holder"], 1)

        assert apply(raft, commands.add(f"{name}/counter", 5), retry) == 5
        assert store.get(f"{name}/counter").value == b"10"


@pytest.mark.parametrize("name", ROUNDS)
def test_closing_a_released_session_frees_its_lock_and_deletes_its_keys(released, tmp_path, name):
    holder, waiter = released[name]["holder"], released[name]["waiter"]
    with opened(tmp_path / "n1", released["address"]) as (raft, _, store):
        (before,) = store.holders(f"{name}/lock")

        apply(raft, b"", extensions.end_session(holder))

        (after,) = store.holders(f"{name}/lock")
        assert after.note == b"session %d" % waiter
        assert after.token > before.token
        assert [entry.key for entry in store.page(f"{name}/ephemeral/").entries] == [
            f"{name}/ephemeral/{waiter}"
        ]


def test_backup_has_the_full_state(released, tmp_path):
    store = Store()
    sessions = Sessions(store)

    with (tmp_path / "backup").open("rb") as file:
        sessions.restore(read_backup(file)[1])

    assert state_of(sessions, store) == released["backup"]


def test_a_new_cluster_restores_the_backup(released, tmp_path):
    with opened(tmp_path / "new", "n1") as (raft, sessions, store):
        raft.restore(tmp_path / "backup").result(TIMEOUT)

        restored, backup = state_of(sessions, store), released["backup"]

    def locks_and_items(state):
        return sorted((name, token, item) for _, name, _, token, item, _ in state["grants"])

    def counts(state):
        rows = (row for row, _ in state["semaphores"])
        return [(name, slots, free, granted) for name, slots, free, granted, _ in rows if free or granted]

    assert restored["keys"] == backup["keys"]
    # A restore ends the backup's sessions: it drops their waiters and moves their grants to placeholder sessions.
    assert locks_and_items(restored) == locks_and_items(backup) != []
    assert counts(restored) == counts(backup) != []
    assert not {grant[0] for grant in restored["grants"]} & {session for session, _ in backup["sessions"]}
