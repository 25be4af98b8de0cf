"""The class version of an imported SQLite database."""

import io
import sqlite3
from contextlib import closing

import pytest

from pyraft import ConfigError, Configuration, SnapshotFailedError
from pyraft.snapshots.base import SnapshotMeta
from tests.support.clusters import eventually
from tests.support.http_clusters import agreed_leader, any_follower, send_http
from tests.support.prices import SqlCents, SqlEuros, call, cli, deployed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes")]


class OnlyCents(SqlCents, version=2, previous=None):
    schema = SqlEuros.schema


def database(path, pragma="page_size = 512"):
    with closing(sqlite3.connect(path)) as db:
        db.executescript(f"PRAGMA {pragma}; {SqlEuros.schema}")
        db.executescript("INSERT INTO prices VALUES (500)")
    return path


@pytest.fixture
def path(tmp_path):
    return database(tmp_path / "prices.db")


@pytest.mark.parametrize(
    ("form", "pragma"),
    [
        ("path", "journal_mode = WAL"),
        ("path", "encoding = 'UTF-16'"),
        ("stream", "encoding = 'UTF-16'"),
        ("meta", "page_size = 65536"),
    ],
)
def test_a_class_with_several_versions_needs_the_version(tmp_path, form, pragma):
    path = database(tmp_path / "prices.db", pragma)
    data = path.read_bytes()

    def restore(version):
        meta = [SnapshotMeta("", 1, 1, Configuration(), 0, len(data))] if form == "meta" else []
        server.raft.restore(
            *meta, path if form == "path" else io.BytesIO(data), class_version=version
        ).result()

    with deployed(tmp_path, SqlCents) as ([server], _):
        call(server, SqlCents.add_cents, 7)
        with pytest.raises(SnapshotFailedError, match="lacks class version 3"):
            restore(3)
        with pytest.raises(SnapshotFailedError, match=r"class version \(1, 2\).*class_version="):
            restore(None)
        assert call(server, SqlCents.cents) == 7
        for version, cents in ((1, 50_000), (2, 500)):
            restore(version)
            assert call(server, SqlCents.cents) == cents
    assert path.read_bytes() == data


@pytest.mark.nightly
@pytest.mark.parametrize("store", [False, True])
def test_a_migrated_cluster_imports_version_1_only_if_that_is_stated(tmp_path, path, capsys, store):
    def assert_migrated_again():
        call(servers[0], SqlCents.add_cents, 1)
        call(servers[1], SqlEuros.add, 1)
        assert [call(server, SqlCents.cents) for server in servers] == [50_101] * 3
        eventually(lambda: cli(servers[0], "status", "--strict") == 0, "the status is clean")

    with deployed(tmp_path, SqlCents, SqlCents, SqlCents, store=store) as (servers, deploy):
        if store:
            servers[0].client().put("key", b"").result()
        call(servers[0], SqlCents.add_cents, 7)
        assert cli(servers[0], "restore", path, "--yes") == 1
        assert "--class-version" in capsys.readouterr().err
        assert cli(servers[0], "restore", path, "--yes", "--class-version", 1) == 0
        assert_migrated_again()

        response = send_http(
            any_follower(servers), "PUT", "/v1/backup?forward=true&class_version=1", path.read_bytes()
        )
        assert response.status == 204
        deploy(2, SqlCents, store=store)
        assert_migrated_again()

        agreed_leader(servers).raft.restore(path, class_version=1).result()
        assert_migrated_again()
        assert cli(servers[0], "verify") == 0


def test_a_class_with_several_versions_but_not_the_first_needs_the_version(tmp_path, path):
    class Third(OnlyCents, version=3, previous=OnlyCents):
        def migrate(self, old):
            pass

    with deployed(tmp_path, Third) as ([server], _):
        call(server, Third.add_cents, 7)
        with pytest.raises(SnapshotFailedError, match="--class-version"):
            server.raft.restore(path).result()


def test_a_class_with_one_version_needs_none(tmp_path, path):
    with deployed(tmp_path, OnlyCents) as (servers, deploy):
        call(servers[0], OnlyCents.add_cents, 7)
        assert send_http(servers[0], "PUT", "/v1/backup", path.read_bytes()[:-1]).status == 422
        assert cli(servers[0], "restore", path, "--yes") == 0
        deploy(0, OnlyCents)
        assert call(servers[0], OnlyCents.cents) == 500


def test_a_recorded_version_is_used_and_cannot_be_contradicted(tmp_path):
    with deployed(tmp_path, SqlCents) as ([server], _):
        call(server, SqlEuros.add, 5)
        for version in (1, 2):
            copy = tmp_path / f"{version}.db"
            with closing(sqlite3.connect(copy)) as target:
                server.fsm.fsm.reader().backup(target)
            with pytest.raises(SnapshotFailedError, match=f"records class version {version}"):
                server.raft.restore(copy, class_version=3 - version).result()
            server.raft.restore(copy).result()
            assert call(server, SqlCents.cents) == 500
        server.raft.backup(tmp_path / "backup").result()
        with pytest.raises(SnapshotFailedError, match="a backup records its own"):
            server.raft.restore(tmp_path / "backup", class_version=1).result()
        for invalid in (0, True, "two"):
            with pytest.raises(ConfigError, match="positive integer"):
                server.raft.restore(copy, class_version=invalid)
            assert send_http(server, "PUT", f"/v1/backup?class_version={invalid}").status == 400


@pytest.mark.nightly
@pytest.mark.parametrize("store", [False, True])
def test_a_version_that_a_member_lacks_is_refused(tmp_path, path, capsys, store):
    def assert_refused(version):
        if (leader := agreed_leader(servers)) is servers[2]:
            leader.raft.leadership_transfer().result()
        assert cli(agreed_leader(servers), "restore", path, "--yes", "--class-version", version) == 1
        assert f"class version {version}, which is missing on n3" in capsys.readouterr().err

    with deployed(tmp_path, SqlCents, SqlCents, SqlEuros, store=store) as (servers, deploy):
        if store:
            servers[0].client().put("key", b"").result()
        call(servers[0], SqlEuros.add, 7)
        assert_refused(2)
        assert [call(server, SqlEuros.total) for server in servers] == [7] * 3

        deploy(2, SqlCents, store=store)
        follower, target = any_follower(servers), "/v1/backup?class_version=2"
        assert "class_version=2" in send_http(follower, "PUT", target).headers["location"]
        assert send_http(follower, "PUT", f"{target}&forward=true", path.read_bytes()).status == 204
        call(follower, SqlCents.add_cents, 1)
        assert [call(server, SqlCents.cents) for server in servers] == [501] * 3

        deploy(2, OnlyCents, store=store)
        assert_refused(1)
        assert call(servers[0], SqlCents.cents) == 501
