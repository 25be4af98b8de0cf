"""The directories and backups of released servers open intact and accept writes. make_server_data.py wrote them."""

import json
import shutil
import tarfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from pyraft.store import commands, extensions
from pyraft.store.domain.edits import pinned, pins
from pyraft.store.domain.machine import manifest_of
from tests.released.make_server_data import APPLICATIONS, ROUNDS, TIMEOUT, ZONES, make_server
from tests.released.make_store_data import apply
from tests.support.ports import free_addresses

RELEASES = {
    **{
        path.name.partition(".")[0]: list(APPLICATIONS)
        for path in sorted(Path(__file__).parent.glob("data/server/*"))
    },
    "f95b1a6c": ["sqlite", "replicated", "queues"],
    "25136759": ["sqlite", "replicated", "queues"],
}


def recorded_for(*kinds):
    """Run a test for each of ``kinds``, with every release whose archive has it."""
    cases = [(release, kind) for release in RELEASES for kind in kinds if kind in RELEASES[release]]
    return pytest.mark.parametrize(("release", "kind"), cases)


@pytest.fixture
def root(release, tmp_path, kind):
    """Unpack the files of one kind of server, and return their folder."""
    with tarfile.open(Path(__file__).parent / "data" / "server" / f"{release}.tar.xz") as tar:
        tar.extractall(tmp_path, (one for one in tar if one.name.startswith(kind)))  # noqa: S202  (our own)
    return tmp_path / kind


@contextmanager
def opened(root, source):
    """Start a server from the released directory or backup, and check that it has the recorded state."""
    if source == "backup":
        shutil.rmtree(root / "n1")
    with started(root) as (raft, client):
        if source == "backup":
            raft.restore(root / "backup").result(TIMEOUT)
        recorded = json.loads((root / "released.json").read_text())
        assert APPLICATIONS[root.name].read(client, ROUNDS) == recorded[source]
        assert not raft.status().problems
        yield raft, client


@contextmanager
def started(root):
    with make_server(APPLICATIONS[root.name], root / "n1", *free_addresses(1)) as server:
        server.raft.wait_for_leader(TIMEOUT)
        yield server.raft, server.client(ttl=3600, timeout=TIMEOUT)


@pytest.mark.parametrize("source", ["directory", "backup"])
@recorded_for(*APPLICATIONS)
def test_state_is_complete_and_new_writes_survive_a_snapshot_and_a_restart(root, kind, source):
    application = APPLICATIONS[kind]
    with opened(root, source) as (raft, client):
        before = application.read(client, ROUNDS)
        application.write(client, "new")
        after = application.read(client, ROUNDS)
        raft.snapshot().result(TIMEOUT)

    assert len(after) > len(before)
    assert [row for row in after if row in before] == before
    with started(root) as (_, client):
        assert application.read(client, ROUNDS) == after


@recorded_for("sqlite", "bookings")
def test_a_database_that_lost_its_commits_after_the_checkpoint_recovers_them_from_the_log(root, kind):
    last = {"sqlite": "in-log/é", "bookings": "in-log"}[kind]
    shutil.rmtree(root / "n1" / "state")
    (root / "state-at-checkpoint").rename(root / "n1" / "state")

    with opened(root, "directory") as (_, client):
        assert APPLICATIONS[root.name].read(client, ROUNDS)[-1][1] == last


@recorded_for("bookings")
def test_the_stored_manifest_is_kept(root):
    with opened(root, "directory") as (raft, _):
        manifest = raft.read(lambda sessions: manifest_of(sessions.fsm)).result(TIMEOUT)

    # Neither the code nor the tables name these zones, so a new manifest would lack them.
    assert {("zone", zone) for zone in ZONES.values()} <= manifest.active


@pytest.mark.parametrize("kind", ["replicated", "bookings"])
@pytest.mark.parametrize("release", ["5382e822"])
def test_the_pins_that_another_python_has_stored_still_match(root, kind):
    cls = APPLICATIONS[kind].fsm
    with opened(root, "directory") as (raft, _):
        stored = raft.read(lambda sessions: pinned(manifest_of(sessions.fsm).sources)).result(TIMEOUT)

    command = {"replicated": b"pin:place", "bookings": b"pin:book"}[kind]
    assert command in (root / "backup").read_bytes()
    assert stored.items() <= pins(cls.__pyraft_schema__, False).items()


@pytest.mark.parametrize(("source", "names"), [("directory", ROUNDS), ("backup", ROUNDS[:1])])
@pytest.mark.parametrize(("kind", "do"), [("queues", extensions.do), ("replicated", extensions.do_in_store)])
@pytest.mark.parametrize("release", RELEASES)
def test_delayed_and_dead_items_are_delivered_and_keep_their_attempt_limit(root, do, source, names):
    with opened(root, source) as (raft, client):
        for name in names:
            queue, position = client.queue(name), client.get(name).result()
            assert position.ttl > 3600
            # The leader submits this command once the delay has passed.
            apply(raft, commands.release(name, int(position.value)), do())
            assert queue.requeue_dead().result() == 1

            for item in (b"dead", b"ready", b"delayed"):
                job = queue.take(TIMEOUT).result()
                assert job.item == item
                job.requeue().result()

            assert queue.size().result().dead == 3
