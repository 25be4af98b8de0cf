"""The manual's pages on security and monitoring hold for a mounted ``App``."""

import json
import platform
import sqlite3
from urllib.request import Request, urlopen

import pytest

from pyraft import Client, __version__
from pyraft.cli.main import main
from pyraft.server import AccessList, App, Authorizer, Gateway
from pyraft.transport import Tls
from pyraft.transport import tls as certificates
from tests.support.certificates import make_tls, sign
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.mounted_apps import running_apps
from tests.support.prices import Cents, Euros
from tests.support.tokens import (
    line,
    reload_often,  # noqa: F401  (a fixture)
    replace_text,
)

TOKENS = "".join(line(right, right) for right in ("read", "write", "admin"))


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("mounted")


@pytest.fixture(scope="module")
def members(home):
    """Yield two members with a token file each, and a third without a guard."""

    def new_app(raft, fsm):
        if raft.config.local_id == "n3":
            return App(raft, fsm, insecure=True)
        file = home / f"{raft.config.local_id}.tokens"
        file.write_text(TOKENS)
        return App(raft, fsm, guard=Authorizer(["db1.example"], AccessList.load(file)))

    with running_apps(home, 3, new_app, path="/raft") as members:
        yield members


@pytest.fixture
def cli(capsys, monkeypatch):
    def run(member, *arguments):
        code = main([*arguments, "--servers", member.url])
        return code, "".join(capsys.readouterr())

    monkeypatch.setenv("PYRAFT_TOKEN", "read")
    return run


def send(member, method, path, token="", **headers):
    return send_http(member, method, f"/raft{path}", Authorization=f"Bearer {token}", **headers)


@pytest.mark.parametrize(
    ("method", "path", "expected"),
    [
        ("GET", "/", [200, 200, 200, 200]),
        ("GET", "/health", [200, 200, 200, 200]),
        ("GET", "/ready", [200, 200, 200, 200]),
        ("GET", "/metrics", [401, 200, 200, 200]),
        ("GET", "/v1/keys", [401, 200, 200, 200]),
        ("PUT", "/v1/keys/a", [401, 403, 204, 204]),
        ("POST", "/v1/verify", [401, 403, 403, 200]),
    ],
)
def test_each_permission_includes_the_lower_ones(members, method, path, expected):
    assert [
        send(members[0], method, path, token).status for token in ("", "read", "write", "admin")
    ] == expected
    assert send(members[2], method, path).status == expected[-1]


def test_the_origin_is_always_checked_and_the_host_only_if_names_are_listed(members):
    def statuses(**headers):
        return [send(member, "PUT", "/v1/keys/a", "write", **headers).status for member in members[1:]]

    assert statuses(Origin="http://other.example") == [403, 403]
    assert statuses(Host="other.example") == [421, 204]
    proxied = {"Host": "db1.example", "Origin": "http://db1.example:81"}
    assert statuses(**proxied) == [204, 204]
    assert statuses(**proxied, Sec_Fetch_Site="same-site") == [403, 403]


def test_the_status_shows_the_versions_but_no_fingerprint_of_the_tokens(members, home, cli):
    versions = {__version__, platform.python_version(), sqlite3.sqlite_version}
    eventually(
        lambda: sum(versions <= {*row.split()} for row in cli(members[0], "status")[1].splitlines()) == 3
    )
    assert AccessList.load(home / "n1.tokens").mark not in cli(members[0], "status", "--json")[1]


def test_different_token_files_are_reported_but_stop_neither_clients_nor_a_rollout(members, home, cli):
    replace_text(home / "n2.tokens", TOKENS + line("new", "write"))
    eventually(lambda: "the tokens of n2 differ from those of n1" in cli(members[0], "status")[1])
    eventually(lambda: cli(members[0], "status", "--strict")[0] == 0)
    with Client([member.url for member in members[:2]], token="new", timeout=WAIT_TIMEOUT) as client:
        client.put("a", b"1").result()
    replace_text(home / "n2.tokens", TOKENS)
    eventually(lambda: "differ" not in cli(members[0], "status")[1])


def test_the_invalid_token_file_of_another_member_fails_the_strict_status(members, home, cli):
    replace_text(home / "n2.tokens", TOKENS + "a slip\n")
    eventually(lambda: "only the valid lines of the token file" in cli(members[0], "status")[1])
    assert cli(members[0], "status", "--strict")[0] == 1
    replace_text(home / "n2.tokens", TOKENS)
    eventually(lambda: cli(members[0], "status", "--strict")[0] == 0)


def test_queues_and_locks_appear_in_the_cli_the_metrics_and_the_dashboard(members, cli):
    member = members[0]
    send(member, "POST", "/v1/queues/mail", "write")
    with (
        Client(member.url, token="write", ttl=WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client,
        client.lock("report"),
    ):
        assert "report" in cli(member, "locks")[1]
        assert "mail" in cli(member, "queue", "list")[1]
        assert b'pyraft_queue_items{queue="mail"' in send(member, "GET", "/metrics", "read").body
        request = Request(
            f"http://{member.clients}/raft/v1/overview", headers={"Authorization": "Bearer read"}
        )
        with urlopen(request, timeout=WAIT_TIMEOUT) as events:  # noqa: S310
            overview = json.loads(next(event for event in events if event.startswith(b"data:"))[5:])
    assert [row["name"] for row in overview["locks"] + overview["queues"]] == ["report", "mail"]


@pytest.mark.parametrize(("holds", "warning"), [(False, "is due"), (True, "is held")])
def test_the_status_warns_of_a_migration(tmp_path, cli, holds, warning):
    def new_app(raft, fsm):
        return App(raft, fsm, gateway=Gateway(raft, fsm, hold_migrations=holds), insecure=True)

    with (
        running_apps(tmp_path, 1, new_app, Cents) as (member,),
        Client(member.url, timeout=WAIT_TIMEOUT) as client,
    ):
        client.call(Euros.add, 1).result()
        assert warning in cli(member, "status")[1]


def test_member_certificates_are_reloaded_and_their_problems_reported(tmp_path, cli, monkeypatch, caplog):
    monkeypatch.setattr(certificates, "_RELOAD_INTERVAL", 0.1)
    make_tls(tmp_path, "ca", days=100)
    tls = Tls.from_files(*(tmp_path / name for name in ("cert.pem", "key.pem", "ca.pem")))
    with running_apps(tmp_path, 1, tls=tls) as (member,):
        replace_text(tmp_path / "cert.pem", "invalid")
        eventually(lambda: "the old ones remain in use" in cli(member, "status")[1])
        eventually(lambda: "the old ones remain in use" in caplog.text)
        sign(tmp_path, "cert.pem", days=10)
        eventually(lambda: "expires on" in cli(member, "status")[1])
