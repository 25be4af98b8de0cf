"""Subclasses of ``AccessList``, and the reloading of their token files."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from pyraft import ConfigError, Raft, Store
from pyraft.server import AccessList, App, Authorizer
from tests.support.clusters import eventually
from tests.support.http_clusters import running, send_http
from tests.support.mounted_apps import running_apps
from tests.support.ports import free_addresses
from tests.support.tokens import line, reload_often, replace_text  # noqa: F401


@pytest.fixture
def file(tmp_path):
    (tmp_path / "tokens").write_text(line("ann", "admin") + line("bob", "admin"))
    return tmp_path / "tokens"


def levels_after(rights, file, text):
    replace_text(file, text)
    assert [rights.renew(), rights.renew()] == [False, True]
    return [rights.level_of(name) for name in ("ann", "bob", "cat")]


class ReadOnly(AccessList):
    def __init__(self, tokens):
        super().__init__((name, "read", digest) for name, _, digest in tokens)


class OwnStorage(AccessList):
    def __init__(self, tokens):
        self.names = {name for name, _, _ in tokens}

    def level_of(self, token):
        return 0 if token in self.names else None


@pytest.mark.parametrize("kind", [ReadOnly, OwnStorage])
def test_a_reload_gives_the_entries_that_a_restart_would_give(file, caplog, kind):
    rights = kind.load(file)
    assert levels_after(rights, file, line("bob", "admin") + line("cat", "admin")) == [None, 0, 0]
    assert levels_after(rights, file, line("cat", "admin")) == [None, None, 0]
    assert levels_after(rights, file, line("cat", "admin") + "# a comment") == [None, None, 0]
    assert rights.version == 2
    assert not caplog.records


class FromPath(AccessList):
    def __init__(self, path):
        super().__init__(text.split() for text in path.read_text().splitlines())
        self.file = path


class Labeled(AccessList):
    def __init__(self, tokens, label="default"):
        super().__init__(tokens)
        self.label = label


class Renewing(FromPath):
    def renew(self):
        return super().renew()


@pytest.mark.parametrize("create", [FromPath, Labeled.load, Renewing])
def test_another_subclass_revokes_too_and_is_told_to_override_renew(file, caplog, create):
    assert levels_after(create(file), file, line("bob") + line("cat", "write")) == [None, 0, 1]
    assert ("override renew()" in caplog.text) == (create is not Renewing)


def test_a_constructor_that_raises_grants_nothing_and_skips_no_revocation(file):
    class Unavailable(AccessList):
        is_down = False

        def __init__(self, tokens):
            if self.is_down:
                raise ConnectionError
            super().__init__(tokens)

    file.write_text(file.read_text() + line("dan") + "gone read certificate\nkept read certificate\n")
    rights, Unavailable.is_down = Unavailable.load(file), True
    replace_text(file, line("bob") + line("cat") + line("dan", "admin") + "kept read certificate\n")
    rights.renew()
    with pytest.raises(ConfigError, match="constructor of Unavailable raised ConnectionError"):
        rights.renew()
    assert [rights.level_of(name) for name in ("ann", "bob", "cat", "dan")] == [None, 0, None, 0]
    assert [rights.level_of_names([name]) for name in ("gone", "kept")] == [None, 0]

    Unavailable.is_down = False
    assert rights.renew()
    assert rights.level_of("cat") == 0


class Database(AccessList):
    def __init__(self):
        self.file = "users.db"

    def level_of(self, token):
        return {"ann": 2}.get(token)


@pytest.mark.parametrize("rights", [Database(), SimpleNamespace(level_of={"ann": 2}.get)])
def test_an_app_accepts_a_list_that_skips_the_base_constructor(tmp_path, rights):
    assert not Database().renew()
    with running_apps(tmp_path, 1, lambda *parts: App(*parts, guard=Authorizer(rights=rights))) as (member,):
        for token, status in ("ann", 200), ("eve", 401):
            assert send_http(member, "GET", "/v1/status", authorization=f"Bearer {token}").status == status


def test_an_app_with_tokens_refuses_a_member_port_that_every_local_user_could_join(tmp_path, file):
    (address,) = free_addresses(1)
    guard, fsm = Authorizer(rights=AccessList.load(file)), Store()
    with Raft.open(tmp_path / "n1", id="n1", address=address, fsm=fsm, bootstrap={"n1": address}) as raft:
        with pytest.raises(ConfigError, match=r"every member with tls=Tls\.from_secret.* pass tls=False"):
            App(raft, fsm, guard=guard)
        App(raft, fsm, insecure=True).close()


def test_a_server_accepts_a_list_that_skips_the_base_constructor(tmp_path):
    with running(tmp_path, 1, rights=Database()) as (server,):
        assert send_http(server, "GET", "/v1/status", authorization="Bearer ann").status == 200


def test_a_second_app_reloads_its_own_file(tmp_path, file):
    (other := tmp_path / "other").write_text(line("cat"))
    rights = AccessList.load(other)
    with running(tmp_path, 1, rights=AccessList.load(file)) as (server,):
        guard = Authorizer(rights=rights)
        with closing(App(server.raft, server.fsm, guard=guard, gateway=server._app.gateway)):
            replace_text(other, line("dan"))
            eventually(lambda: rights.level_of("cat") is None, "the token is revoked")


def test_the_error_of_an_overridden_renew_is_a_problem_until_it_succeeds(tmp_path, file):
    class Own(AccessList):
        is_down = True

        def renew(self):
            if self.is_down:
                raise ConfigError("no vault")
            return True

    def is_reported():
        return b"no vault" in send_http(server, "GET", "/v1/status", authorization="Bearer ann").body

    with running(tmp_path, 1, rights=Own.load(file)) as (server,):
        eventually(is_reported)
        Own.is_down = False
        eventually(lambda: not is_reported())
