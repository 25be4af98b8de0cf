"""A ``SqliteFSM`` has the commands, types and class versions of ``Replicated``."""

import decimal
import io
import sqlite3
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal

import pytest

from pyraft import (
    FSM,
    BatchingFSM,
    CommandFailedError,
    ConfigError,
    FSMFailedError,
    Log,
    Replicated,
    command,
    command_context,
    query,
)
from pyraft._fsm.capabilities import capabilities_of
from pyraft.server import Server
from pyraft.store import Sessions, SqliteFSM, encode_call, encode_migration, extensions, read_answer
from pyraft.store._sessions.dispatch import check_command, class_versions, rejected_form, try_migration
from pyraft.store.domain.calls import pack_migration
from pyraft.store.versions import raise_version
from pyraft.testing import check_fsm, local_cluster
from pyraft.testing.conformance.common import captured_bytes
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config
from tests.support.ports import free_addresses

pytestmark = pytest.mark.quick


@dataclass
class Receipt:
    total: Decimal
    at: datetime


class OverLimitError(Exception):
    pass


class Raw(SqliteFSM):
    schema = """
        CREATE TABLE items (name TEXT PRIMARY KEY, price);
        CREATE TABLE orders (item REFERENCES items ON DELETE CASCADE, units);
        INSERT INTO items VALUES ('tea', 5);
    """

    def execute(self, log):
        return self.db.execute("INSERT INTO orders VALUES ('tea', ?)", (len(log.data),)).lastrowid

    @query
    def units(self) -> list[int]:
        return [units for (units,) in self.reader().execute("SELECT units FROM orders")]


class Shop(Raw, types=[OverLimitError]):
    @command
    def place(self, units: int, item: str = "tea") -> Receipt:
        self.db.execute("INSERT INTO orders VALUES (?, ?)", (item, units))
        if units > 50:
            raise OverLimitError(Decimal(units))
        return Receipt(Decimal(units) / 2, command_context().now)

    @query
    def price(self) -> int:
        return self.reader().execute("SELECT price FROM items").fetchone()[0]


class Cents(Shop, version=2, previous=Shop, compatible_with=1):
    def migrate(self, old):
        self.db.executescript("""
            PRAGMA foreign_keys = OFF;
            CREATE TABLE new_items (name TEXT PRIMARY KEY, cents NOT NULL);
            INSERT INTO new_items SELECT name, price * 100 FROM items;
            DROP TABLE items;
            ALTER TABLE new_items RENAME TO items;
            PRAGMA foreign_keys = ON;
        """)
        command_context().uuid4()

    @command
    def token(self) -> str:
        return str(command_context().uuid4())

    @query
    def price(self) -> int:
        return self.reader().execute("SELECT cents FROM items").fetchone()[0]


class Raised(Cents, version=3, previous=Cents):
    def migrate(self, old):
        self.db.execute("UPDATE items SET cents = cents + 1")


class Orphans(Shop, version=2, previous=Shop, compatible_with=1):
    def migrate(self, old):
        self.db.execute("DELETE FROM items")


@pytest.fixture
def serve(tmp_path):
    (address,) = free_addresses(1)
    settings = {
        "bootstrap": {"n1": address},
        "clients": "127.0.0.1:0",
        "config": config(SINGLE_SERVER_TIMEOUT),
    }
    return lambda kind: Server(tmp_path / "n1", id="n1", address=address, fsm=kind(), **settings)


def opened(kind, directory):
    fsm = kind()
    fsm.open(str(directory))
    return closing(fsm)


def test_class_adopts_commands_and_goes_through_two_migrations(serve, tmp_path):
    with serve(Raw) as server:
        assert server.client().apply(b"x").result() == 1
        with pytest.raises(ConfigError, match="no command 'place'"):
            server.client().call(Shop.place, 1).result()
    with serve(Shop) as server:
        client = server.client()
        assert client.apply(b"xx").result() == 2
        assert client.call(Shop.place, 3).result().total == Decimal("1.5")
        with pytest.raises(OverLimitError) as caught:
            client.call(Shop.place, 80).result()
        assert caught.value.args == (Decimal(80),)
        assert client.call(Raw.units).result() == [1, 2, 3]
        with pytest.raises(ConfigError, match="place"):
            server.fsm.fsm.place(1)
        server.raft.backup(tmp_path / "backup").result()
    for _ in range(2):
        with serve(Raised) as server:
            client = server.client()
            assert client.call(Raised.price).result() == 501
            assert client.call(Raised.units).result() == [1, 2, 3]
            assert client.call(Raised.place, 1, "coffee").exception().kind == "IntegrityError"
            assert client.call(Shop.place, 1).exception().kind == "ClassVersionTooOld"
    for kind in Raw, Cents:
        with pytest.raises(FSMFailedError, match="class version 3"):
            serve(kind)
    with serve(Raised) as server:
        server.raft.read_index().result(WAIT_TIMEOUT)
        server.raft.restore(tmp_path / "backup").result()
        assert server.fsm.fsm.price() == server.client().call(Shop.price).result() == 5
        assert server.client().call(Raised.price).result() == 501


def test_migration_that_breaks_a_foreign_key_leaves_the_old_state_serving(serve):
    with serve(Orphans) as server:
        client = server.client()
        client.call(Shop.place, 1).result()
        with pytest.raises(CommandFailedError, match="row 1 of orders references a missing row of items"):
            client.apply(encode_migration(Orphans)).result()
        client.call(Orphans.place, 2).result()
        assert client.call(Shop.place, 1, "coffee").exception().kind == "IntegrityError"
        assert client.call(Orphans.units).result() == [1, 2]


def test_removed_command_in_the_batch_that_migrates_is_rejected(serve):
    @dataclass(slots=True)
    class Closed(Raw, version=2, previous=Shop, compatible_with=1):
        def migrate(self, old):
            pass

    with serve(Closed) as server:
        gateway = server._app.gateway
        session = gateway.open_session(60).result()[0]
        calls = [encode_call(Shop.place, 1), encode_migration(Closed)]
        removed, migrated = gateway.do(session, 1, 1, calls).result().answers
        with pytest.raises(CommandFailedError):
            read_answer(removed)
        assert read_answer(migrated) == 2
        assert server.client().call(Closed.units).result() == []


def test_wrappers_and_overrides_cannot_bypass_the_checks(tmp_path):
    class Wrapper(FSM):
        apply = snapshot = restore = print

        def __init__(self, inner):
            self._pyraft_capabilities = inner._pyraft_capabilities

    class Audited(Cents):
        def apply(self, log):
            return super().apply(log)

    with pytest.raises(ConfigError, match="Wrapper wraps Shop"):
        capabilities_of(Sessions(Wrapper(Shop())))
    with pytest.raises(ConfigError, match="cannot override apply"):
        Audited().open(str(tmp_path))
    with opened(Raw, tmp_path) as fsm:
        capabilities_of(Sessions(Wrapper(fsm)))
        assert fsm.apply(Log(data=encode_call(Shop.place, 1))) == 1


def test_migration_in_the_middle_of_a_batch():
    calls = [encode_call(Shop.place, 1), encode_call(Cents.place, 2, "coffee"), encode_call(Raised.place, 3)]
    with local_cluster(Raised) as servers:
        futures = [servers[1].apply(call, forward=True) for call in calls for _ in range(20)]
        assert [future.exception(WAIT_TIMEOUT) is None for future in futures[::20]] == [True, False, True]
        assert isinstance(futures[20].exception(), sqlite3.IntegrityError)
        assert futures[-1].result(WAIT_TIMEOUT).total == Decimal("1.5")
        for raft in servers:
            assert raft.read(lambda fsm: (fsm.price(), fsm.units())).result() == (501, [1] * 20 + [3] * 20)
        assert servers[0].verify_state().result().outcome == "equal"


def test_entry_that_is_applied_again_after_a_crash_migrates_once_and_has_the_same_result(tmp_path):
    tokens = []
    for _ in range(2):
        with opened(Cents, tmp_path) as fsm:
            tokens.append(fsm.apply(Log(3, 1, data=encode_call(Cents.token))))
            assert fsm.price() == 500
    assert tokens[0] == tokens[1]


def test_clock_survives_a_restart_and_a_snapshot(tmp_path):
    early, late = (Log(3, 1, data=encode_call(Shop.place, 1), appended_at=n * 10**9) for n in (1, 2))
    with opened(Shop, tmp_path / "a") as fsm:
        first = fsm.apply(late)
        fsm.commit({})
    with opened(Shop, tmp_path / "a") as fsm, opened(Shop, tmp_path / "b") as other:
        other.restore(io.BytesIO(captured_bytes(fsm.snapshot())))
        assert fsm.apply(early) == other.apply(early) == first


def test_trial_and_misplaced_migration_change_nothing(tmp_path):
    class Old(Replicated):
        tags: list[str] = []  # noqa: RUF012

        def __init__(self):
            self.values = [1]

    class New(Old, version=2, previous=Old):
        def migrate(self, old):
            self.tags.append("new")
            old.values.append(command_context().now.year)

    with opened(Cents, tmp_path) as on_disk:
        for fsm in New(), on_disk:
            before = fsm.digest()()
            try_migration(fsm, 2)
            assert fsm.apply(Log(5, 1, data=pack_migration(2, 4))) == 1
            assert (fsm.digest()(), class_versions(fsm), Old.tags in ([], ["new"])) == (before, (1, 2), True)
            assert fsm.apply(Log(6, 1, data=pack_migration(2, 6))) == 2
    assert Old.tags == ["new"]


def test_migration_needs_no_memory_for_each_statement(tmp_path):
    class Filled(Shop, version=2, previous=Shop):
        def migrate(self, old):
            self.db.executemany("INSERT INTO orders VALUES ('tea', ?)", ((bytes(1000),) for _ in range(5000)))

    with opened(Filled, tmp_path) as fsm:
        tracemalloc.start()
        try:
            try_migration(fsm, 2)
            assert tracemalloc.get_traced_memory()[1] < 2_000_000
        finally:
            tracemalloc.stop()


def test_calls_reach_execute_only_below_their_cluster_version(tmp_path):
    with opened(Raw, tmp_path) as fsm:
        sessions, call = Sessions(fsm), Log(data=encode_call(Shop.place, 1), extensions=extensions.do())
        sessions.apply(Log(extensions=raise_version(3)))
        assert rejected_form(sessions, 3) is None and read_answer(sessions.apply(call)) == 1
        sessions.apply(Log(extensions=raise_version(4)))
        with pytest.raises(CommandFailedError, match="BadCommand"):
            fsm.apply(Log(data=rejected_form(sessions, 4)))
        with pytest.raises(Exception, match="has no command 'place'") as caught:
            sessions.apply(call)
        assert sessions.is_fatal(caught.value)


def test_commands_can_be_called_directly_in_a_unit_test(tmp_path):
    with opened(Raised, tmp_path) as fsm:
        fsm.place(1)
        with pytest.raises(OverLimitError):
            fsm.place(80)
        assert (fsm.units(), fsm.price()) == ([1], 501)


def test_class_with_a_migration_passes_the_kit():
    check_fsm(Cents, [encode_call(kind.place, units) for kind in (Shop, Cents) for units in (1, 80)])


def test_mistakes_in_the_class_are_rejected(tmp_path):
    class Edited(Cents):
        schema = "CREATE TABLE other (x)"

    class Plain(FSM):
        apply = snapshot = restore = print
        place = command(lambda self: None)

    with pytest.raises(ConfigError, match="schema would never run"):
        Edited().open(str(tmp_path))
    with pytest.raises(ConfigError, match="has no commands"):
        SqliteFSM().open(str(tmp_path))
    with pytest.raises(ConfigError, match="place would never run"):
        Sessions(Plain())
    with pytest.raises(ConfigError, match="shadows a method"):
        type("Shadow", (Raw,), {"commit": command(lambda self: None)})


def test_each_command_starts_with_the_default_decimal_context():
    class Ledger(Replicated):
        @command
        def lower(self) -> int:
            decimal.getcontext().prec -= 1
            return decimal.getcontext().prec

    served, entry = Ledger(), Log(data=encode_call(Ledger.lower))
    with decimal.localcontext(prec=5):
        assert [served.apply(entry), served.apply(entry), Ledger().lower()] == [27] * 3

        sessions = Sessions(Ledger())  # Older members share one context, until the cluster version rises.
        assert [sessions.apply(entry), sessions.apply(entry)] == [4, 3]
        sessions.apply(Log(extensions=raise_version(4)))
        assert [sessions.apply(entry), sessions.apply(entry)] == [27, 27]


def test_hook_of_an_older_version_cannot_call_a_command_either(tmp_path):
    class Old(Shop):
        def session_ended(self, session, log):
            self.place(1)

    class New(Old, version=2, previous=Old):
        def migrate(self, old):
            pass

    for kind in Old, New:
        sessions = Sessions(fsm := kind())
        fsm.open(str(tmp_path / kind.__name__))
        with closing(fsm):
            sessions.apply(Log(1, extensions=extensions.open_session(10)))
            assert b"ConfigError" in sessions.apply(Log(2, extensions=extensions.end_session(1)))
            assert fsm.units() == []


def test_execute_can_pass_the_data_of_an_old_client_to_a_command(tmp_path):
    class Delegating(Shop):
        def execute(self, log):
            return self.place(len(log.data))

    for seconds in 2, 1:
        with opened(Delegating, tmp_path) as fsm:
            assert fsm.apply(Log(3, 1, data=b"x", appended_at=seconds * 10**9)).at.timestamp() == 2
            fsm.commit({})


def test_oldest_class_cannot_inherit_the_schema_of_an_earlier_version(tmp_path):
    class Inheriting(Shop, version=2, previous=None):
        pass

    class Stating(Inheriting):
        schema = Shop.schema

    with pytest.raises(ConfigError, match="inherits the schema of version 1"):
        Inheriting().open(str(tmp_path))
    with opened(type("Derived", (Stating,), {}), tmp_path) as fsm:
        assert class_versions(fsm) == (2, 2)


def test_new_version_cannot_omit_the_configure_that_old_commands_need(tmp_path):
    class Old(Shop):
        def configure(self, connection):
            connection.row_factory = sqlite3.Row

    class New(SqliteFSM, version=2, previous=Old):
        def migrate(self, old):
            pass

    with pytest.raises(ConfigError, match="must define configure"):
        New().open(str(tmp_path))
    New.configure = Old.configure
    with opened(New, tmp_path) as fsm:
        assert fsm.apply(Log(3, 1, data=encode_migration(New))) == 2


def test_migration_in_the_middle_of_a_batch_of_a_batching_class():
    class Batching(Cents, BatchingFSM):
        def apply_batch(self, logs):
            return [self.apply(log) for log in logs]

    calls = [encode_call(kind.place, 1) for kind in (Shop, Cents) for _ in range(20)]
    with local_cluster(Batching) as servers:
        for future in [servers[1].apply(call, forward=True) for call in calls]:
            future.result(WAIT_TIMEOUT)
        assert servers[1].read(lambda fsm: (fsm.price(), len(fsm.units()))).result() == (500, 40)


def test_client_catches_a_violated_constraint_by_its_class(serve, caplog):
    with serve(Shop) as server, pytest.raises(sqlite3.IntegrityError):
        server.client().call(Shop.place, 1, "coffee").result()
    assert "does not declare" not in caplog.text


def test_query_keeps_its_version_and_tables_while_a_migration_commits(tmp_path):
    class Old(Shop):
        @query
        def price_after(self, action) -> int:
            action()
            return self.price()

    class New(Old, version=2, previous=Old):
        migrate = Cents.migrate

    with opened(New, tmp_path) as fsm, ThreadPoolExecutor(1) as pool:
        entry = Log(3, 1, data=encode_migration(New))
        assert fsm.price_after(lambda: pool.submit(fsm.apply, entry).result()) == 5
        assert class_versions(fsm) == (2, 2)


def test_imported_database_has_the_first_version(tmp_path):
    with closing(sqlite3.connect(":memory:")) as plain, opened(Raised, tmp_path) as fsm:
        plain.executescript(Raw.schema)
        fsm.place(1)
        fsm.restore(io.BytesIO(plain.serialize()))
        fsm.commit({})
        assert (class_versions(fsm), fsm.price()) == ((1, 3), 5)
        assert (fsm.apply(Log(3, 1, data=encode_migration(Raised))), fsm.price()) == (3, 501)


class WithoutPrevious(Shop, version=2, previous=None):
    schema = Shop.schema


def test_member_without_the_previous_class_stops_at_a_migration_of_executed_entries(tmp_path):
    migration = Log(4, 1, data=pack_migration(2, 4))
    with opened(WithoutPrevious, tmp_path) as fsm:
        fsm.apply(Log(3, 1, data=b"x"))
        fsm.commit({})
        with pytest.raises(ConfigError):  # A client cannot cause the stop.
            check_command(fsm, migration.data)
    for kind in WithoutPrevious, Cents:  # The older class alone does not repair the database.
        with opened(kind, tmp_path) as fsm:
            with pytest.raises(Exception, match=r"class version 2.*previous=None") as caught:
                fsm.apply(migration)
            assert fsm.is_fatal(caught.value)


@pytest.mark.parametrize(
    ("kind", "entries"),
    [
        (WithoutPrevious, [pack_migration(2, 1)]),
        (WithoutPrevious, [b"x", pack_migration(2)]),
        (WithoutPrevious, [b"x", encode_call(WithoutPrevious.place, 1), pack_migration(2, 3)]),
        (Cents, [b"x", pack_migration(2, 2), pack_migration(2, 3)]),
    ],
)
def test_migration_that_skips_nothing_is_applied(tmp_path, kind, entries):
    with opened(kind, tmp_path) as fsm:
        for index, data in enumerate(entries, 1):
            result = fsm.apply(Log(index, 1, data=data))
            fsm.commit({})
    assert result == 2
