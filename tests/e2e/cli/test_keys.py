"""A test of TTLs and ``delete_prefix`` that kills the leader's process and then repeats elections."""

import time

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.serve_processes import find_leader, is_ready, pyraft

SHORT, LONG = 2.0, 3600.0
TERM_SECONDS = SHORT / 3


@pytest.mark.nightly
def test_ttls_run_on_and_a_prefix_is_deleted_once_when_the_leader_is_killed(servers):
    def remaining(member):
        return float(send_http(member, "GET", "/v1/keys/hits").headers.get("pyraft-ttl", LONG))

    # Raising the cluster version fails if a member is too busy to respond in time.
    eventually(
        lambda: send_http(servers[0], "DELETE", "/v1/keys?prefix=x").status == 200, "the version is raised"
    )
    with Client([server.clients for server in servers], ttl=2 * WAIT_TIMEOUT, timeout=WAIT_TIMEOUT) as client:
        started = time.monotonic()
        assert client.add("hits", ttl=LONG).result() == 1
        for group in range(20):
            client.write({f"{group}/{number}": b"" for number in range(50)}).result()
        eventually(lambda: all(remaining(server) < LONG - 1 for server in servers), "all members count down")
        leader = eventually(lambda: find_leader(servers), "a member leads")
        short_started = time.monotonic()
        client.add("short", ttl=SHORT).result()
        deletions = [client.delete_prefix(f"{group}/") for group in range(10)]

        leader.kill()

        deletions += [client.delete_prefix(f"{group}/") for group in range(10, 19)]
        assert [deletion.result() for deletion in deletions] == [50] * 19
        assert client.get("hits").result().ttl < LONG - 1
        eventually(lambda: client.get("short").result() is None, "the short window ends")
        assert time.monotonic() - short_started >= SHORT
        options = "--timeout", str(WAIT_TIMEOUT)
        assert pyraft("delete", "--prefix", "19/", *options, servers=servers) == "50\n"
        assert pyraft("add", "hits", "--ttl", "86400", *options, servers=servers) == "2\n"

        leader.start()
        eventually(lambda: is_ready(leader), "the former leader has caught up")
        (entry,) = client.list().result()
        restarted = time.monotonic()
        # A member that had started over would stay behind the others by the age of the key.
        eventually(
            lambda: remaining(leader) + (time.monotonic() - restarted) < entry.ttl + 1,
            "the former leader knows the age",
        )
        ttl = remaining(leader)  # Read this before the clock, because it falls during a stall.
        assert LONG - (time.monotonic() - started) <= ttl + 1

        # No leader lasts for a full TTL, so the key would never expire if an election restarted its TTL.
        short_started = time.monotonic()
        client.add("short", ttl=SHORT).result()
        transfers = 0

        def expires_between_elections():
            nonlocal transfers
            current = eventually(lambda: find_leader(servers), "a member leads")
            successor = f"n{(servers.index(current) + 1) % len(servers) + 1}"
            transfers += send_http(current, "POST", f"/v1/members/{successor}/lead").status < 300
            time.sleep(TERM_SECONDS)
            if client.get("short").result() is not None:
                return False
            assert time.monotonic() - short_started >= SHORT
            return transfers >= 3

        eventually(expires_between_elections, "the key expires despite the elections", 3 * WAIT_TIMEOUT)
