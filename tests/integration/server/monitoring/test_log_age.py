"""The gauge for the age of the oldest log entry never makes a scrape wait or fail."""

import re
import threading
from dataclasses import replace
from unittest.mock import patch

import pytest

from pyraft.runtime import ThreadRuntime
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running, send_http

pytestmark = pytest.mark.quick


@pytest.fixture
def server(tmp_path):
    with running(tmp_path, 1) as (server,):
        yield server


def scrape(server):
    response = send_http(server, "GET", "/metrics")
    assert response.status == 200
    return [*map(float, re.findall(rb"^pyraft_oldest_entry_age_seconds\S* (.*)", response.body, re.M))]


def readers():
    return [thread for thread in threading.enumerate() if thread.name.endswith("-log-age")]


def scrape_twice(server):
    scrape(server)
    eventually(lambda: not readers(), "the entry has been read")
    return scrape(server)


def compact(server, kept=1):
    """Write an entry, keep only ``kept`` entries, and return the log."""
    raft, log = server.raft, server.raft._state.log
    raft.reload_config(replace(raft.reloadable_config(), trailing_logs=kept))
    assert send_http(server, "PUT", "/v1/keys/a", b"1").status == 204
    index = raft.snapshot().result(WAIT_TIMEOUT).index
    eventually(lambda: log.first_index == (index if kept else 0), "the log is compacted")
    return log


def test_the_age_follows_the_first_entry_and_is_omitted_while_unknown(server):
    assert scrape_twice(server) == []  # Entry 1 has no time.
    # The last compaction follows a long time without scrapes, so the previous age is not repeated.
    for elapsed, repeated, age in (90, [], 90), (-5, [90], 0), (400, [], 400):
        log = compact(server)
        now = log.stored(log.first_index).appended_at + elapsed * 10**9
        with (
            patch.object(ThreadRuntime, "wall_time_ns", return_value=now),
            patch.object(log._store, "get_log", wraps=log._store.get_log) as get_log,
        ):
            assert scrape(server) == repeated
            assert scrape_twice(server) == scrape_twice(server) == [age]
        assert get_log.call_count == 1
    compact(server, kept=0)
    assert scrape_twice(server) == []


def test_a_compaction_before_every_scrape_leaves_no_gap(server):
    compact(server)
    scrape(server)
    for _ in range(3):
        eventually(lambda: not readers(), "the entry has been read")
        compact(server)
        assert scrape(server)


def test_scrapes_succeed_without_a_thread_and_while_the_store_hangs_or_fails(server):
    def hang_and_fail(index):
        released.wait()
        raise OSError("the disk has failed")

    log, released = compact(server), threading.Event()
    with patch.object(ThreadRuntime, "spawn", side_effect=RuntimeError("can't start new thread")):
        assert scrape(server) == []
    with patch.object(log._store, "get_log", hang_and_fail):
        try:
            assert scrape(server) == scrape(server) == []
            assert len(readers()) == 1
        finally:
            released.set()
        assert scrape_twice(server) == []
    eventually(lambda: scrape(server), "the age is known")
    assert server.raft.failure is None
