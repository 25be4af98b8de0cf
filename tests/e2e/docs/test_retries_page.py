"""The recipes in docs/how-to/make-retries-safe.md, with callers that retry."""

import json
from random import Random

import pytest

from pyraft import Config, RaftError
from pyraft.store import encode_call
from pyraft.testing import SimCluster
from tests.support.doc_pages import BLOCKS
from tests.support.key_table import TABLE
from tests.support.simulated import check_outcome

SMALL_LOGS = Config(snapshot_threshold=10, snapshot_interval=0.5, trailing_logs=2)
REUSED, REFUSED = {"error": "another request used this key"}, {"error": "not enough credit"}
_, CACHE = (block.code for block in BLOCKS if "make-retries-safe" in block.place)


def define(*sources):
    names = {"__name__": __name__}
    exec("\n".join(sources), names)
    return names


def ledger(name, table=TABLE):
    """Return a class that recognizes retries, and a function that encodes its command."""
    kind = define(CACHE.partition("\nwith ")[0], table)[name]
    if name == "SqlLedger":
        return kind, lambda *arguments: encode_call(kind.add, *arguments)
    return kind, lambda *arguments: json.dumps(arguments).encode()


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["Ledger", "SqlLedger"])
@pytest.mark.parametrize("seed", [1, 2])
def test_retried_requests_take_effect_once_across_crashes(name, seed):
    (kind, encode), rng = ledger(name), Random(seed)
    results, unknown = {key: set() for key in range(60)}, 0
    with SimCluster(servers=3, seed=seed, fsm=kind, config=SMALL_LOGS) as cluster:
        assert cluster.apply(encode("ann", "early", -1)) == REFUSED
        while pending := [key for key, seen in results.items() if not seen][:12]:
            leader, servers, attempts = cluster.leader(), list(cluster.servers.values()), []
            for key in pending + rng.sample(range(pending[-1] + 1), 4):  # Some are delayed copies.
                attempts.append(
                    (key, rng.choice(servers).raft.apply(encode("ann", str(key), 1), 5, forward=True))
                )
                cluster.run(rng.uniform(0.0001, 0.002))
            cluster.crash(leader)
            cluster.run(6)
            cluster.restart(leader)
            cluster.run(1)
            for key, future in attempts:
                if not future.done() or isinstance(future.exception(), RaftError):
                    unknown += 1
                else:
                    results[key].add(future.result()["balance"])

        assert unknown
        assert sorted(balance for seen in results.values() for balance in seen) == list(range(1, 61))
        assert cluster.apply(encode("ann", "early", -1)) == REFUSED
        assert cluster.apply(encode("ann", "0", 2)) == REUSED
        assert cluster.apply(encode("bob", "0", 2)) == {"balance": 2}
        assert cluster.apply(encode("ann", "last", 0)) == {"balance": 60}
        check_outcome(cluster)


@pytest.mark.parametrize(("name", "key"), [("Ledger", None), ("Ledger", ""), ("SqlLedger", "")])
def test_request_without_a_key_is_refused(name, key):
    kind, encode = ledger(name)
    with SimCluster(servers=1, seed=1, fsm=kind) as cluster:
        assert cluster.apply(encode("ann", key, 5)) == {"error": "the request needs a key"}


def test_table_forgets_its_oldest_keys():
    kind, encode = ledger("SqlLedger", TABLE.replace("1_000_000", "2"))
    with SimCluster(servers=1, seed=1, fsm=kind) as cluster:
        assert [cluster.apply(encode("ann", key, 1))["balance"] for key in "abacba"] == [1, 2, 1, 3, 2, 4]
