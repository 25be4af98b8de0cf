"""The operator's tools for a release: held migrations, ``pyraft migrate`` and ``pyraft status --strict``."""

import threading

import pytest

from pyraft import (
    Client,
    CommandFailedError,
    ConfigError,
    FSMFailedError,
    NotAppliedError,
    OutcomeUnknownError,
    command,
    embed,
)
from pyraft.raft import RaftInternals
from pyraft.server import Server
from tests.support.clusters import EXPIRING_TIMEOUT, WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader, any_follower, send_http
from tests.support.ports import free_ports
from tests.support.prices import Cents, Euros, SqlCents, SqlEuros, call, cli, deployed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes")]
both_kinds = pytest.mark.parametrize(("old", "new"), [(Euros, Cents), (SqlEuros, SqlCents)])


def warnings(server):
    return "".join(send_http(server, "GET", "/v1/status").json["warnings"])


@pytest.mark.nightly
@both_kinds
def test_the_old_release_can_return_until_the_operator_migrates(tmp_path, capsys, old, new):
    with deployed(tmp_path, old, old, old) as (servers, deploy):
        call(servers[0], old.add, 1)
        for position in range(3):
            deploy(position, new, hold_migrations=position == 2)
        assert "from class version 1 to 2 is held by n3" in capsys.readouterr().err
        call(servers[0], new.add, 2)
        for refused in ([new.add_cents, 5], [new.cents]):
            with pytest.raises(CommandFailedError, match=r"held.*pyraft migrate") as caught:
                call(any_follower(servers), *refused)
            assert caught.value.kind == "ClassVersionTooLow"

        deploy(1, old)
        assert call(servers[1], old.total) == 3
        assert "once every member" in warnings(servers[1])
        error = any_follower(servers).client().migrate().exception()
        assert error.kind == "ClassVersionTooLow"
        assert "n2" in str(error)
        assert cli(servers[0], "migrate") == 1

        deploy(1, new)
        for output in ("migrated the state from class version 1 to 2", "no migration is due"):
            assert cli(any_follower(servers), "migrate") == 0
            assert output in capsys.readouterr().out
        with Client(any_follower(servers).clients, follow=False) as client:
            assert client.migrate().result() == 2
        call(servers[0], new.add_cents, 5)
        assert [call(server, new.cents) for server in servers] == [305] * 3
        assert not warnings(servers[0])


def test_a_held_migration_is_not_promised_to_a_later_call(tmp_path, caplog):
    caplog.set_level("INFO", "pyraft")
    with deployed(tmp_path, Cents, hold_migrations=True) as ([server], _):
        call(server, Cents.add, 1)

    (message,) = [text for text in caplog.messages if text.startswith("postponed")]
    assert message.endswith("run `pyraft migrate`") and "later call" not in message


def test_migrate_in_the_middle_of_a_rollout_starts_with_what_to_do(tmp_path, capsys):
    with deployed(tmp_path, Euros, Cents, hold_migrations=True) as (servers, _):
        call(servers[0], Euros.add, 1)
        capsys.readouterr()
        for server in servers:
            assert cli(server, "migrate") == 1
            assert capsys.readouterr().err == (
                "pyraft: cannot migrate the state to class version 2 yet: upgrade the application on n1\n"
            )


@both_kinds
def test_a_due_migration_is_reported_and_the_old_release_is_then_refused_plainly(tmp_path, old, new):
    with deployed(tmp_path, new) as ([server], _):
        call(server, old.add, 1)
        assert "is due" in warnings(server)
        assert cli(server, "status", "--strict") == 0
        assert server.client().migrate().result() == 2
    with (
        pytest.raises(FSMFailedError, match=r"has class version 2.*Upgrade the application") as caught,
        deployed(tmp_path, old),
    ):
        pass
    assert not any(text in str(caught.value) for text in ("Error(", "disk", "Fix the"))


def test_a_migration_may_outlast_the_timeout_of_the_client_and_of_an_attempt(tmp_path, monkeypatch):
    monkeypatch.setattr("pyraft.client.recipes.migration._ATTEMPT_SECONDS", 0.05)
    finish = threading.Event()

    class Slow(Cents, version=2, previous=Euros):
        def migrate(self, old):
            finish.wait(WAIT_TIMEOUT)
            super().migrate(old)

    with deployed(tmp_path, Slow, Slow, hold_migrations=True) as (servers, _):
        call(servers[0], Euros.add, 1)
        client = any_follower(servers).client(timeout=0.01)
        patient, error = client.migrate(), client.migrate(timeout=EXPIRING_TIMEOUT).exception()
        finish.set()
        assert isinstance(error, OutcomeUnknownError)
        assert patient.result() == 2
        assert call(servers[0], Slow.cents) == 100


def test_migrate_without_a_server_is_not_applied():
    with Client(f"127.0.0.1:{free_ports(1)[0]}") as client, pytest.raises(NotAppliedError):
        client.migrate(timeout=0.05).result()


@pytest.mark.parametrize("start", [Server, embed])
def test_hold_migrations_must_be_a_bool(tmp_path, start):
    with pytest.raises(ConfigError, match="hold_migrations must be True or False"):
        start(tmp_path, id="n1", hold_migrations="false")


@pytest.mark.nightly
def test_strict_status_passes_under_load_and_names_a_member_that_is_not_ready(tmp_path, capsys):
    resume, stop = threading.Event(), threading.Event()

    class Pausing(Euros):
        @command
        def pause(self):
            if self is follower.fsm.fsm:
                resume.wait(WAIT_TIMEOUT)

    def write(_=None):
        if not stop.is_set():
            client.call(Pausing.add, 1).add_done_callback(write)

    def assert_not_ready(reason):
        assert (cli(leader, "status"), cli(leader, "status", "--strict")) == (0, 1)
        assert f"not ready: {follower.raft.status().id}{reason}" in capsys.readouterr().err

    with deployed(tmp_path, Pausing, Pausing, Pausing) as (servers, _):
        leader, follower = agreed_leader(servers), any_follower(servers)
        client = leader.client()
        for _ in range(20):
            write()
        eventually(lambda: leader.raft.last_index > 50, "the load has started")
        assert [cli(follower, "status", "--strict") for _ in range(3)] == [0] * 3
        stop.set()

        call(leader, Pausing.pause)
        assert_not_ready(" has not caught up")
        resume.set()
        RaftInternals(follower.raft).set_problem("test", "its disk is full")
        assert_not_ready(": its disk is full")
        follower.stop()
        assert_not_ready(" does not report its status")
