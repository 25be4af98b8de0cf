"""Tests for what tooz's own suite leaves out: settings, failures, forks and green threads."""

import asyncio
import subprocess
import sys
from contextlib import ExitStack, suppress
from urllib.parse import quote

import pytest
import tooz
from tooz import coordination

from pyraft import Client
from tests.adapters.outside import run_example, run_python
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_addresses
from tests.support.recovered import recoverable


@pytest.fixture
def connect():
    """A function that returns a started coordinator. Name it after the servers, so that it stops first."""

    def connect(location, member=b"first", start_heart=False, **options):
        coordinator = coordination.get_coordinator(
            f"pyraft://{location}", member, **{"timeout": WAIT_TIMEOUT, **options}
        )
        coordinator.start(start_heart)
        stack.callback(lambda: coordinator.is_started and coordinator.stop())
        return coordinator

    with ExitStack() as stack:
        yield connect


def test_locks_and_groups_work_after_the_gap_of_a_recovery(tmp_path, connect):
    with recoverable(tmp_path) as (address, recover):
        coordinator = connect(address)
        coordinator.create_group(b"workers").get()
        with coordinator.get_lock(b"job"):
            pass
        recover()

        def locks():
            with suppress(tooz.ToozError), coordinator.get_lock(b"job"):
                return True

        eventually(locks, "the coordinator has a new session")
        coordinator.join_group(b"workers").get()
        assert coordinator.get_members(b"workers").get() == {b"first"}
        coordinator.stop()


def test_start_fails_if_no_server_responds():
    coordinator = coordination.get_coordinator(f"pyraft://{free_addresses(1)[0]}/f00?timeout=0.2", b"first")
    with pytest.raises(coordination.ToozConnectionError):
        coordinator.start()
    with pytest.raises(tooz.ToozError, match="not started"):
        coordinator.get_lock(b"lock").acquire()


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("pyraft://", "server"),
        ("pyraft://{}?timeout=soon", "timeout must be between"),
        ("pyraft://{}?lock_timeout=0", "lock_timeout must be between"),
        ("pyraft://{}?namespace=", "namespace must be"),
        ("pyraft://{}?ca=", "ca must be the path"),
        ("pyraft://{}?cacert=ca.pem", "unknown pyraft option 'cacert'"),
        ("pyraft://{}?executor=many", "Unknown executor"),
        ("pyraft://hunter2@{}", "no user name"),
        ("pyraft://:@{}", "token must be"),
        ("pyraft://:hunter2@{}?token=hunter2", "set both"),
        ("pyraft://:hunter2@192.0.2.1:7100", "add tls=false"),
        ("pyraft://{}?tls=true", "tls can only be false"),
    ],
)
def test_an_invalid_url_is_explained_without_its_token(url, message):
    with pytest.raises(tooz.ToozError, match=message) as raised:
        coordination.get_coordinator(url.format(*free_addresses(1)), b"first")
    assert "hunter2" not in str(raised.value)


def test_plain_text_can_be_allowed_for_every_server():
    url = "pyraft://:hunter2@192.0.2.1:7100,192.0.2.2:7100?tls=false"
    servers = coordination.get_coordinator(url, b"first")._connection.servers  # It connects only in start().
    assert servers == ["http://192.0.2.1:7100", "http://192.0.2.2:7100"]


def test_tokens_and_certificates_are_accepted(secured, connect):
    first = connect(f":{quote(secured.token, safe='')}@{secured.address}?ca={secured.ca}")
    second = connect(
        secured.address, b"second", ca=secured.ca, certificate=secured.certificate, key=secured.key
    )
    with first.get_lock(b"lock"):
        assert not second.get_lock(b"lock").acquire(blocking=False)


def test_a_wrong_token_or_ca_is_reported(secured, connect):
    for ca, token, message in [
        (secured.ca, "wrong", "token"),
        (secured.wrong_ca, secured.token, "certificate"),
    ]:
        with pytest.raises(tooz.ToozError, match=message):
            connect(secured.address, ca=ca, token=token, timeout=3)


def test_names_are_arbitrary_bytes(address, connect):
    names = [b"a", b"a/b", b"a%2Fb", b"\xff\x00"]
    coordinator = connect(address, b"b/\xfe")
    for name in names:
        coordinator.join_group_create(name)
        assert coordinator.get_members(name).get() == {b"b/\xfe"}
        assert coordinator.get_lock(name).acquire(blocking=False)
        with pytest.raises(coordination.MemberAlreadyExist):
            coordinator.join_group(name).get()
    assert sorted(coordinator.get_groups().get()) == sorted(names)
    with pytest.raises(tooz.ToozError, match="at most 1024 bytes"):
        coordinator.create_group(b"x" * 2000).get()


@pytest.mark.parametrize("executor", ["threaded", "synchronous"])
def test_stop_completes_the_queued_requests(address, connect, executor):
    coordinator = connect(address, executor=executor)
    results = [coordinator.create_group(b"%d" % number) for number in range(20)]
    coordinator.stop()
    assert [result.get(0) for result in results] == [None] * 20


def test_namespaces_are_separate(address, connect):
    connect(f"{address}/one").create_group(b"group").get()
    assert connect(address, namespace="one").get_groups().get() == [b"group"]
    assert connect(address).get_groups().get() == []


def test_the_fencing_token_increases_with_each_holder(address, connect):
    tokens = []
    for member in (b"first", b"second", b"third"):
        with connect(address, member).get_lock(b"lock") as lock:
            tokens.append(lock.token)
        assert lock.token is None
    assert tokens == sorted(set(tokens))


def test_a_lock_can_be_used_on_the_thread_of_an_event_loop(address, connect):
    async def main():
        with connect(address).get_lock(b"lock") as lock:
            assert lock.acquired

    asyncio.run(main())


def test_a_heartbeat_restores_an_expired_member_unless_its_id_or_group_is_gone(address, connect):
    first, twin = connect(address), connect(address)
    groups = [b"restored", b"taken", b"deleted"]
    for group in groups:
        first.join_group_create(group, {"weight": 2})
    with Client(address, timeout=WAIT_TIMEOUT) as client:  # This is what the end of the TTL does.
        client.write({}, [entry.key for entry in client.list("tooz/members/").result()]).result()
    twin.join_group(b"taken", {"weight": 3}).get()
    twin.delete_group(b"deleted").get()

    first.heartbeat()

    assert twin.get_members_with_capabilities(b"restored").get() == {b"first": {"weight": 2}}
    first.stop()
    assert twin.get_members_with_capabilities(b"taken").get() == {b"first": {"weight": 3}}
    assert twin.get_members(b"restored").get() == set()


def test_a_join_during_the_deletion_of_its_group_prevents_the_deletion(address, connect, monkeypatch):
    first, second, delete = connect(address), connect(address, b"second"), Client.delete

    def join_first(self, key, **options):
        monkeypatch.undo()
        second.join_group(b"group").get()
        return delete(self, key, **options)

    first.create_group(b"group").get()
    monkeypatch.setattr(Client, "delete", join_first)
    with pytest.raises(coordination.GroupNotEmpty):
        first.delete_group(b"group").get()


def test_a_deletion_during_a_join_fails_the_join(address, connect, monkeypatch):
    first, second, put = connect(address), connect(address, b"second"), Client.put

    def delete_first(self, key, value, **options):
        monkeypatch.undo()
        second.delete_group(b"group").get()
        return put(self, key, value, **options)

    first.create_group(b"group").get()
    monkeypatch.setattr(Client, "put", delete_first)
    with pytest.raises(coordination.GroupNotCreated):
        first.join_group(b"group").get()
    first.create_group(b"group").get()
    assert first.get_members(b"group").get() == set()


def test_leaving_many_groups_in_an_outage_shares_one_timeout(tmp_path, connect, monkeypatch):
    timeouts, delete = [], Client.delete

    def record(self, key, **options):
        timeouts.append(self._timeout)
        return delete(self, key, **options)

    with running(tmp_path, 1) as (server,):
        coordinator = connect(server.clients)
        for group in (b"a", b"b", b"c"):
            coordinator.join_group_create(group)
    coordinator._timeout = 1.0
    monkeypatch.setattr(Client, "delete", record)
    coordinator.stop()
    # After slow round trips, the client may give up on a command as soon as half of its time has passed.
    for timeout, remaining in zip(timeouts, (1.0, 0.5, 0.25), strict=True):
        assert 0.1 <= timeout <= remaining


@pytest.mark.timeout(200)
def test_a_lost_quorum_is_not_mistaken_for_a_taken_lock(servers, addresses, connect):
    holder = connect(addresses, start_heart=True, timeout=4)
    holder.join_group_create(b"group")
    lock = holder.get_lock(b"lock")
    assert lock.acquire()
    for server in servers[:2]:
        server.kill()

    eventually(lambda: not lock.is_still_owner(), "the holder stops relying on the lock")
    with pytest.raises(coordination.ToozConnectionError):
        holder.get_lock(b"other").acquire(blocking=False)
    assert not lock.release()
    holder.stop()  # The heartbeat thread is retrying, and must not keep this from returning.

    servers[0].start()
    assert connect(addresses, b"second").get_lock(b"lock").acquire(WAIT_TIMEOUT)


MEMBER = """
import sys, time
from tooz import coordination

coordinator = coordination.get_coordinator(f"pyraft://{sys.argv[1]}?timeout=40", b"doomed",
                                           lock_timeout=3, membership_timeout=3)
coordinator.start(start_heart=True)
coordinator.join_group_create(b"group")
coordinator.get_lock(b"lock").acquire()
coordinator.watch_elected_as_leader(b"group", lambda event: print("elected", flush=True))
coordinator.run_watchers()
sys.stdin.read()
"""


def test_a_killed_member_loses_its_lock_membership_and_leadership(address, connect):
    command = [sys.executable, "-c", MEMBER, address]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"elected\n"
        survivor, events = connect(address), []
        survivor.watch_leave_group(b"group", events.append)
        survivor.watch_elected_as_leader(b"group", events.append)
        assert survivor.get_leader(b"group").get() == b"doomed"
        process.kill()

    eventually(lambda: (survivor.run_watchers(), len(events) == 2)[1], "both callbacks run")
    assert {(type(event).__name__, event.member_id) for event in events} == {
        ("MemberLeftGroup", b"doomed"),
        ("LeaderElected", b"first"),
    }
    assert survivor.get_lock(b"lock").acquire(blocking=False)


FORKING = """
import os, sys
from tooz import coordination

coordinator = coordination.get_coordinator(f"pyraft://{sys.argv[1]}?timeout=40", b"service")
coordinator.start()
coordinator.create_group(b"group").get()
lock = coordinator.get_lock(b"lock")
lock.acquire()
if not (child := os.fork()):
    assert not lock.acquired and not lock.release() and not lock.acquire(blocking=False)
    assert coordinator.get_groups().get(40) == [b"group"]
    assert coordinator.get_lock(b"other").acquire()
    coordinator.stop()
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
assert coordinator.get_lock(b"other").acquire(blocking=False)
assert lock.release()
coordinator.stop()
"""


def test_a_forked_child_has_its_own_session(address, tmp_path):
    run_python("-c", FORKING, address, cwd=tmp_path)


GREEN = """
import sys, threading, time
from tooz import coordination

coordinator = coordination.get_coordinator(f"pyraft://{sys.argv[1]}?timeout=40", b"service")
coordinator.start(start_heart=True)
coordinator.join_group_create(b"group")
count = 0

def increment():
    global count
    for _ in range(5):
        with coordinator.get_lock(b"lock"):
            seen = count
            time.sleep(0.001)
            count = seen + 1

threads = [threading.Thread(target=increment) for _ in range(4)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
coordinator.heartbeat()
print(count, coordinator.get_members(b"group").get())
coordinator.stop()
"""


@pytest.mark.parametrize(
    "patch",
    ["import eventlet; eventlet.monkey_patch()", "from gevent import monkey; monkey.patch_all()"],
    ids=["eventlet", "gevent"],
)
def test_green_threads_exclude_each_other(address, tmp_path, patch):
    assert run_python("-c", patch + GREEN, address, cwd=tmp_path) == "20 {b'service'}\n"


def test_the_example_in_the_docs_runs(address, tmp_path):
    assert "leads" in run_example("tooz", address, tmp_path)
