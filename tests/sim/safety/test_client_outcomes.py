"""What a client reports about a call, and what it has set up, holds although responses are late or lost."""

import pytest

from pyraft import NotAppliedError, OutcomeUnknownError
from pyraft.errors import TransportError
from tests.support.client_scripts import ClientScript


@pytest.fixture
def script():
    with ClientScript(3, 1) as script:
        script.prepare()
        yield script


def connect(script, **settings):
    """Return a client that has a session."""
    client = script.connect(**settings)
    script.call(lambda: client.add("warm-up").result())
    return client


def intercept_once(script, text, handle):
    """Give the first request that contains ``text`` to ``handle``."""

    def proxy(attempt):
        if text not in attempt.request.body:
            return attempt.send()
        del script.app.link.proxies["once"]
        return handle(attempt)

    script.app.link.proxies["once"] = proxy


def value_of(script, client, key):
    entry = script.call(lambda: client.get(key).result())
    return entry and entry.value


def test_command_that_times_out_while_the_client_connects_is_not_sent(script):
    def connect_slowly(attempt):
        script.app.runtime.sleep(3)
        return attempt.send()

    client = connect(script, timeout=2)
    intercept_once(script, b"counter", connect_slowly)

    error = script.call(lambda: client.add("counter").exception())
    script.run(2)

    assert isinstance(error, NotAppliedError) and value_of(script, client, "counter") is None


def test_command_is_not_repeated_in_the_next_session(script):
    def lose_response_until_expiry(attempt):
        attempt.send()
        script.app.runtime.sleep(4)
        raise TransportError("connection reset")

    client = connect(script, ttl=2, timeout=10)
    intercept_once(script, b"counter", lose_response_until_expiry)

    error = script.call(lambda: client.add("counter").exception())

    assert value_of(script, client, "counter") == b"1"
    assert isinstance(error, OutcomeUnknownError)


def test_lock_that_is_granted_after_the_timeout_is_released(script):
    def respond_late(attempt):
        response = attempt.send()
        script.app.runtime.sleep(3)
        return response

    client = connect(script, ttl=60)
    lock = script.call(lambda: client.lock("leader"))
    intercept_once(script, b"leader", respond_late)

    assert script.call(lambda: lock.acquire(timeout=2).exception()) is not None
    script.run(2)

    assert script.call(lambda: lock.holders().result()) == []


def test_idle_client_is_told_that_its_session_has_expired(script):
    def register():
        client.put("address", b"here", bound=True).result()

    client = connect(script, ttl=2)
    script.call(register)
    script.call(lambda: client.on_session_expired(register))
    script.app.link.is_cut = True
    script.run_until(lambda: script.leader().fsm.store.get("address") is None, 5)

    script.app.link.is_cut = False

    script.run_until(lambda: script.leader().fsm.store.get("address") is not None, 10)


def test_mapping_shows_its_own_write_before_the_watch_reports_it(script):
    client = connect(script)
    before = set(script.scheduler.tasks())
    mapping = script.call(lambda: client.mapping("settings/"))
    assert script.call(lambda: mapping.get("key")) is None
    watchers = set(script.scheduler.tasks(script.app.runtime.group)) - before
    script.scheduler.hold("watch", watchers.__contains__)

    script.call(lambda: mapping.put("key", "value").result())

    assert script.call(lambda: mapping.get("key")) == "value"


def test_key_that_is_rewritten_without_a_ttl_stays(script):
    client = connect(script)
    script.call(lambda: client.put("key", b"old", ttl=1).result())
    script.call(lambda: client.put("key", b"new").result())

    script.run(2)

    assert value_of(script, client, "key") == b"new"


def test_later_additions_do_not_extend_the_ttl_of_a_counter(script):
    client = connect(script)
    for count in 1, 2:
        assert script.call(lambda: client.add("counter", ttl=2).result()) == count
        script.run(1.4)

    assert value_of(script, client, "counter") is None


def test_delayed_item_waits_for_its_entire_delay_and_keeps_its_limit(script):
    client = connect(script)
    queue = script.call(lambda: client.queue("jobs"))
    started = script.now
    script.call(lambda: client.queue("jobs", max_attempts=1).put(b"item", delay=3).result())

    job = script.call(lambda: queue.take(10).result())

    assert script.now - started >= 3
    script.call(lambda: job.requeue("failed").result())
    assert len(script.call(lambda: queue.dead_letters().result())) == 1
