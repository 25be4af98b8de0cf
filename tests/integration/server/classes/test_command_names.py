"""A command may have the name of a metaclass's method, but not that of a method which the server calls."""

from abc import ABCMeta
from types import FunctionType
from uuid import uuid4

import pytest

from pyraft import ConfigError, Replicated, command, query
from pyraft.server import Server
from pyraft.store import SqliteFSM, encode_call
from pyraft.testing import check_fsm
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config
from tests.support.ports import free_addresses

pytestmark = pytest.mark.quick


class InMemory(Replicated):
    def __init__(self):
        self.names = []

    @command
    def register(self, name: str) -> int:
        self.names.append(name)
        return len(self.names)

    @query
    def mro(self) -> list[str]:
        return self.names


class OnDisk(SqliteFSM):
    schema = "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT)"

    @command
    def register(self, name: str) -> int:
        return self.db.execute("INSERT INTO users (name) VALUES (?)", (name,)).lastrowid

    @query
    def mro(self) -> list[str]:
        return [name for (name,) in self.reader().execute("SELECT name FROM users ORDER BY id")]


@pytest.mark.parametrize("first", [InMemory, OnDisk])
def test_methods_named_like_those_of_the_metaclass_outlast_a_migration_and_a_restart(first, tmp_path):
    assert {name for name in dir(ABCMeta) if not name.startswith("_")} == {"register", "mro"}

    class Second(first, version=2, previous=first, compatible_with=1):
        def migrate(self, old):
            pass

    (address,) = free_addresses(1)

    def serve(cls):
        options = {"id": "n1", "address": address, "bootstrap": {"n1": address}, "clients": "127.0.0.1:0"}
        return Server(tmp_path, fsm=cls(), config=config(SINGLE_SERVER_TIMEOUT), **options)

    with serve(first) as server, server.client(timeout=WAIT_TIMEOUT) as client:
        assert client.call(first.register, "ann").result() == 1
        key = uuid4()
        assert [client.call_once("bob", key, first.register, "bob").result() for _ in range(2)] == [2, 2]
    with serve(Second) as server, server.client(timeout=WAIT_TIMEOUT) as client:
        assert client.call(Second.mro).result() == ["ann", "bob"]
        client.migrate().result()
        assert client.call(Second.register, "cy").result() == 3
        assert client.call(Second.mro).result() == ["ann", "bob", "cy"]
    check_fsm(Second, [encode_call(cls.register, "ann") for cls in (first, Second)])


@pytest.mark.parametrize("mark", [command, query])
@pytest.mark.parametrize("root", [Replicated, SqliteFSM])
def test_own_and_inherited_names_of_the_base_class_stay_reserved(root, mark):
    def method(self):
        pass

    names = {
        name
        for base in root.__mro__
        for name, value in vars(base).items()
        if isinstance(value, FunctionType | property) and not name.startswith("__annotate")
    }
    assert {"apply", "snapshot", "restore", "is_fatal"} <= names
    if root is Replicated:  # Verification never calls a subclass's digest.
        names.remove("digest")
    for name in names | {"__init__", "__eq__"}:
        with pytest.raises(ConfigError, match=f"Users.{name} shadows a method"):
            type("Users", (root,), {"add": command(method), name: mark(method)})
