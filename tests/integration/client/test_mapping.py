"""Tests for ``Client.mapping()``, a dict that several processes share."""

import asyncio
import io
import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from pyraft import Client, ConfigError, WouldDeadlockError
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        yield server


@pytest.fixture
def clients(server):
    with (
        Client(server.clients, timeout=WAIT_TIMEOUT) as one,
        Client(server.clients, timeout=WAIT_TIMEOUT) as two,
    ):
        yield one, two


def test_mapping_behaves_like_a_dict_shared_between_clients(clients):
    ours, theirs = (client.mapping("settings/") for client in clients)
    assert len(theirs) == 0
    ours["colour"] = {"name": "red", "é": [1, 2.5, None]}
    assert ours["colour"]["é"] == [1, 2.5, None]
    eventually(lambda: "colour" in theirs, "the other client sees the change")
    theirs.update(colour="blue", size=7)
    eventually(lambda: ours.get("colour") == "blue", "the first client sees the change")
    assert dict(ours) == {"colour": "blue", "size": 7}
    assert ours.setdefault("size", 8) == 7
    assert ours.setdefault("new", 8) == ours["new"] == 8
    del ours["size"]
    assert "size" not in ours
    with pytest.raises(KeyError):
        del ours["size"]
    assert ours.pop("new") == 8
    assert 5 not in ours
    with pytest.raises(KeyError):
        ours["size"]
    ours.clear()
    assert clients[1].list("settings/").result() == []


def test_mapping_reads_its_own_writes(clients):
    table = clients[0].mapping("fast/")
    for number in range(30):
        table["n"] = number
        assert table["n"] == number
        if number % 10 == 0:
            del table["n"]
            assert "n" not in table


def test_key_deleted_by_another_client_right_after_a_write_stays_deleted(clients):
    """The writer may be paused before it updates the local copy, while the watch delivers both changes."""
    table, write = clients[0].mapping("late/"), clients[0].write

    class Late:
        def __init__(self, *arguments):
            self.revision = write(*arguments).result()

        def result(self):
            clients[1].write({"late/next": b"1"}, ["late/key"]).result()
            eventually(lambda: "next" in table, "the local copy is updated")
            return self.revision

    assert len(table) == 0
    clients[0].write = Late
    table["key"] = 1
    assert dict(table) == {"next": 1}


def test_mapping_follows_a_restore_of_an_older_backup(server, clients):
    ours, theirs = (client.mapping("restored/") for client in clients)
    ours.update(colour="red", gone=1)
    backup = io.BytesIO()
    server.raft.backup(backup).result(WAIT_TIMEOUT)
    ours.update(colour="blue", later=1)
    del ours["gone"]
    eventually(lambda: dict(theirs) == {"colour": "blue", "later": 1}, "the other client sees the change")

    backup.seek(0)
    server.raft.restore(backup).result(WAIT_TIMEOUT)
    with Client(server.clients) as client:  # the restore ended the other clients' sessions
        client.put("restored/new", b"2").result()
    for table in (ours, theirs):
        eventually(
            lambda table=table: dict(table) == {"colour": "red", "gone": 1, "new": 2},
            "the mapping is up to date",
        )


def test_pop_returns_the_value_in_the_cluster_not_the_stale_copy(clients):
    ours, theirs = (client.mapping("popped/") for client in clients)
    ours.update(changed=1, taken=1)
    eventually(lambda: len(theirs) == 2, "the other client sees the change")
    theirs._cache.stop()  # the local copy is stale from now on
    assert ours.pop("taken") == 1
    ours["changed"] = 2
    assert theirs.pop("taken", "gone") == "gone"
    assert theirs.popitem() == ("changed", 2)
    for take in (lambda: theirs.pop("changed"), theirs.popitem):
        with pytest.raises(KeyError):
            take()


def test_popitem_finds_an_item_that_the_local_copy_lacks(clients):
    ours, theirs = (client.mapping("any/") for client in clients)
    assert len(theirs) == 0
    theirs._cache.stop()  # the local copy is stale from now on
    ours["new"] = 1
    assert theirs.popitem() == ("new", 1)


def test_concurrent_calls_of_popitem_do_not_conflict(clients, monkeypatch):
    monkeypatch.setattr("pyraft.client.recipes.mapping._PAGE_KEYS", 4)
    table, items, writes, write = (
        clients[0].mapping("pop/"),
        {f"{n}": n for n in range(20)},
        [],
        clients[0].write,
    )
    table.update(items)
    monkeypatch.setattr(clients[0], "write", lambda *arguments: writes.append(arguments) or write(*arguments))
    with ThreadPoolExecutor(25) as pool:
        calls = [pool.submit(table.popitem) for _ in range(25)]
    assert sorted(call.result() for call in calls if not call.exception()) == sorted(items.items())
    assert [type(call.exception()) for call in calls if call.exception()] == [KeyError] * 5
    assert len(writes) == 20 and not table._cache.popping


def test_iteration_uses_a_snapshot_while_keys_are_deleted(clients):
    table = clients[0].mapping("moment/")
    table.update(a=1, b=2)
    for view, expected in ((table.items(), [("a", 1), ("b", 2)]), (table.values(), [1, 2])):
        found = []
        for one in view:
            found.append(one)
            table.pop("b", None)
        assert found == expected
        assert [*view] == expected[:1]
        assert expected[0] in view
        table["b"] = 2


@pytest.mark.parametrize("codec", [json, "utf-8"])
def test_invalid_codec_is_rejected_immediately(clients, codec):
    with pytest.raises(ConfigError, match="encode and decode"):
        clients[0].mapping("codec/", codec)


def test_invalid_write_leaves_the_mapping_unchanged(clients):
    table = clients[0].mapping("bad/")
    with pytest.raises(TypeError):
        table.update(good=1, bad=object())
    with pytest.raises(ConfigError):
        table[7] = 1
    assert len(table) == 0

    async def main():
        table["x"] = 1

    with pytest.raises(WouldDeadlockError):
        asyncio.run(main())


@pytest.mark.parametrize(
    ("value", "kind"),
    [(b"red", json.JSONDecodeError), (b"", json.JSONDecodeError), (b"\x80abc", UnicodeDecodeError)],
)
def test_undecodable_value_is_reported_with_its_key_and_can_be_cleared(clients, value, kind):
    clients[0].write({"plain/colour": value, "plain/size": b"7"}).result()
    table = clients[0].mapping("plain/")
    for read in (
        lambda: table["colour"],
        lambda: table.get("colour"),
        lambda: [*table.items()],
        lambda: [*table.values()],
        lambda: table.pop("colour"),
        lambda: table.setdefault("colour", 1),
        table.popitem,
    ):
        with pytest.raises(kind) as raised:
            read()
        assert "'plain/colour'" in str(raised.value)
    assert "colour" in table and table["size"] == 7
    table.clear()
    assert len(table) == 0 and clients[1].list("plain/").result() == []


@pytest.mark.parametrize(("raised", "expected"), [(KeyError, ValueError), (EOFError, EOFError)])
def test_error_of_a_custom_codec_names_the_key_and_is_not_taken_for_a_missing_key(clients, raised, expected):
    class Failing:
        encode = bytes

        def decode(self, data):
            raise raised(data)

    clients[0].put("custom/a", b"?").result()
    table = clients[0].mapping("custom/", Failing())
    for read in (lambda: table.get("a"), table.popitem):
        with pytest.raises(expected, match="'custom/a'"):
            read()


def test_large_prefix_is_listed_and_cleared_completely(clients):
    client, keys = clients[0], [f"many/{number:04}" for number in range(2500)]
    client.write(dict.fromkeys([*keys, "manyother"], b"1")).result()

    def listed(*args, **options):
        return [entry.key for entry in client.list(*args, **options).result()]

    assert listed("many/") == listed("many/", max_age=5) == keys
    assert listed("many/", after=keys[99]) == keys[100:]
    assert listed("many/", limit=1001) == keys[:1001]
    assert {*keys} < {*listed()}
    table = client.mapping("many/")
    table.clear()
    assert len(table) == 0 and listed("many") == ["manyother"]
