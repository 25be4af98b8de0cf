"""A dict that several programs share."""

from __future__ import annotations

import asyncio
import io
import json

import pytest

from pyraft import Client, ConfigError, WouldDeadlockError
from tests.support.clusters import PATIENCE, eventually
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), size=1) as (server,):
        yield server


@pytest.fixture
def clients(server):
    with Client(server.clients, timeout=PATIENCE) as one, Client(server.clients, timeout=PATIENCE) as two:
        yield one, two


def test_it_is_a_dict_that_others_see(clients):
    ours, theirs = (client.mapping("settings/") for client in clients)
    assert len(theirs) == 0
    ours["colour"] = {"name": "red", "é": [1, 2.5, None]}
    assert ours["colour"]["é"] == [1, 2.5, None]
    eventually(lambda: "colour" in theirs, "the others see it")
    theirs.update(colour="blue", size=7)
    eventually(lambda: ours.get("colour") == "blue", "we see theirs")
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


def test_what_this_program_wrote_is_there_at_once(clients):
    table = clients[0].mapping("fast/")
    for number in range(30):
        table["n"] = number
        assert table["n"] == number
        if number % 10 == 0:
            del table["n"]
            assert "n" not in table


def test_a_key_that_another_program_deleted_at_once_does_not_come_back(clients):
    """Who wrote it may stand still before he notes that, while the copy hears of both."""
    table, write = clients[0].mapping("late/"), clients[0].write

    class Late:
        def __init__(self, *arguments):
            self.revision = write(*arguments).result()

        def result(self):
            clients[1].write({"late/next": b"1"}, ["late/key"]).result()
            eventually(lambda: "next" in table, "the copy has heard of it")
            return self.revision

    assert len(table) == 0
    clients[0].write = Late
    table["key"] = 1
    assert dict(table) == {"next": 1}


def test_it_follows_when_an_older_state_is_restored(server, clients):
    ours, theirs = (client.mapping("restored/") for client in clients)
    ours.update(colour="red", gone=1)
    backup = io.BytesIO()
    server.raft.backup(backup).result(PATIENCE)
    ours.update(colour="blue", later=1)
    del ours["gone"]
    eventually(lambda: dict(theirs) == {"colour": "blue", "later": 1}, "the others see it")

    backup.seek(0)
    server.raft.restore(backup).result(PATIENCE)
    with Client(server.clients) as client:  # the sessions of the others are over
        client.put("restored/new", b"2").result()
    for table in (ours, theirs):
        eventually(lambda table=table: dict(table) == {"colour": "red", "gone": 1, "new": 2}, "it follows")


def test_what_is_popped_is_what_the_cluster_has(clients):
    ours, theirs = (client.mapping("popped/") for client in clients)
    ours.update(changed=1, taken=1)
    eventually(lambda: len(theirs) == 2, "the others see it")
    theirs._copy.stop()  # it is behind from here on
    assert ours.pop("taken") == 1
    ours["changed"] = 2
    assert theirs.pop("taken", "gone") == "gone"
    assert theirs.popitem() == ("changed", 2)
    for take in (lambda: theirs.pop("changed"), theirs.popitem):
        with pytest.raises(KeyError):
            take()


def test_any_item_is_found_in_the_cluster_by_a_copy_that_lacks_it(clients):
    ours, theirs = (client.mapping("any/") for client in clients)
    assert len(theirs) == 0
    theirs._copy.stop()  # it is behind from here on
    ours["new"] = 1
    assert theirs.popitem() == ("new", 1)


def test_items_are_of_one_moment_though_keys_go_meanwhile(clients):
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
def test_a_codec_that_is_none_is_refused_at_once(clients, codec):
    with pytest.raises(ConfigError, match="encode and decode"):
        clients[0].mapping("codec/", codec)


def test_what_cannot_be_written_changes_nothing(clients):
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
