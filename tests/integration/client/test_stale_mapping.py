"""Tests for mappings that are created while the cluster has no quorum."""

import asyncio
import math

import pytest

from pyraft import Client, ConfigError, Entry, NotAppliedError, ReadTimeoutError, WouldDeadlockError
from pyraft.client.recipes.mapping import MappingCache
from pyraft.server import Server
from pyraft.store import Changes
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader
from tests.support.ports import free_addresses


def test_mapping_with_max_age_loads_without_a_quorum_and_follows_the_cluster_afterward(tmp_path):
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))

    def member(id):
        return Server(tmp_path / id, id=id, address=members[id], clients="127.0.0.1:0", bootstrap=members)

    async def read(mapping):
        return mapping["a"]

    with member("n1") as first, Client(first.clients, timeout=WAIT_TIMEOUT, follow=False) as client:
        with member("n2") as second:
            agreed_leader([first, second])
            client.write({"flags/a": b"1", "flags/b": b"2"}).result()
            client.get("flags/a").result()

        flags = client.mapping("flags/", max_age=math.inf)
        assert dict(flags.items()) == {"a": 1, "b": 2}
        assert asyncio.run(read(flags)) == 1
        for max_age in (0, 0.001):
            with pytest.raises(ReadTimeoutError):
                len(client.with_timeout(0.1).mapping("flags/", max_age=max_age))
        with pytest.raises(ConfigError, match="max_age"):
            client.mapping("flags/", max_age=-1)

        with member("n2") as second:
            agreed_leader([first, second])
            client.write({"flags/a": b"3"}, ["flags/b"]).result()
            eventually(lambda: dict(flags.items()) == {"a": 3}, "the mapping is updated")
        flags.close()
        with pytest.raises(NotAppliedError, match="closed"):
            len(flags)


def test_stale_entries_are_refreshed_show_own_writes_and_give_way_to_the_watch():
    a, b, c = (Entry(key, b"old", 5) for key in "abc")
    with Client(free_addresses(1)) as client:
        cache = MappingCache(client._context, "")  # It is not started, so it never connects.

        def read(*entries):
            future = client._context.new_future("list")
            future.finish([*entries])
            cache.read_stale(lambda: future, 0.01)
            return cache.snapshot()

        assert read(a) == [a]
        eventually(lambda: read(a, b, c) == [a, b, c], "the entries are read again")
        cache.record_write({"a": b"new"}, [], 6)
        cache.record_write({}, ["b"], 7)
        assert cache.entries(0) == {"a": Entry("a", b"new", 6), "c": c}

        cache.on_changes(Changes(8, {"a": Entry("a", b"new", 6)}, [], True))
        assert read(a, b, c) == [Entry("a", b"new", 6)]


def test_coroutine_loads_and_writes_a_mapping(tmp_path):
    members = dict(zip(("n1", "n2"), free_addresses(2), strict=True))

    def member(id):
        return Server(tmp_path / id, id=id, address=members[id], clients="127.0.0.1:0", bootstrap=members)

    async def write(client):
        flags = await client.mapping("flags/").load()
        revision = await flags.put("a", [1])
        assert flags["a"] == [1]
        assert await flags.write({"b": 2, "c": 3}, ["a"]) > revision
        assert (await flags.delete("c"), await flags.delete("c")) == (True, False)
        assert dict(flags.items()) == {"b": 2}
        with pytest.raises(WouldDeadlockError, match=r"put\(\)"):
            flags["a"] = 1
        with pytest.raises(ConfigError, match="list of keys"):
            flags.write({}, "abc")

    async def read_without_a_quorum(client):
        flags = await client.mapping("flags/", max_age=math.inf).load()
        assert dict(flags.items()) == {"b": 2}
        with pytest.raises(ReadTimeoutError, match="failed to load"):
            await client.with_timeout(0.1).mapping("flags/").load()
        closed = client.mapping("flags/")
        loading = closed.load()
        closed.close()
        with pytest.raises(NotAppliedError, match="closed"):
            await loading

    with member("n1") as first, Client(first.clients, timeout=WAIT_TIMEOUT, follow=False) as client:
        with member("n2") as second:
            agreed_leader([first, second])
            asyncio.run(write(client))
            client.get("flags/b").result()
        asyncio.run(read_without_a_quorum(client))
