"""Without a digest, a member is convicted for the value in its snapshot, and not for the form."""

import json
import pickle
from functools import partial

import pytest

from pyraft import FSMSnapshot
from tests.support.simulated import follower
from tests.support.tills import Till, Tills


class Streamed(FSMSnapshot):
    def __init__(self, data):
        self.data = data

    def persist(self, sink):
        sink.write(self.data[:3])
        sink.write(self.data[3:])


FORMS = {
    "JSON": lambda state, is_new: json.dumps(state, indent=2 if is_new else None).encode(),
    "pickle": lambda state, is_new: pickle.dumps(state, 5 if is_new else 4),
    "streamed": lambda state, is_new: Streamed(pickle.dumps(state, 5 if is_new else 4)),
}


class Release(Till):
    def __init__(self, form, price=1, is_new=False):
        super().__init__(price, "now {}" if is_new else "{}")
        self.encode = partial(FORMS[form], is_new=is_new)

    def snapshot(self):
        return self.encode({"total": self.total})


def problems(server):
    return " ".join(server.raft.status().problems)


@pytest.mark.parametrize("size", [1, 3], ids=["replay", "majority"])
@pytest.mark.parametrize(("form", "price"), [*((form, 1) for form in FORMS), ("pickle", 2)])
def test_reworded_result_convicts_only_another_value(form, price, size):
    with Tills(size, partial(Release, form)) as cluster:
        edited = follower(cluster) if size > 1 else cluster.leader()
        cluster.crash(edited)
        cluster.deploy(edited, price=price, is_new=True)
        cluster.run(6)

        assert cluster.answers()[edited.id] == (1 if price == 1 else None)
        assert ("A digest() would settle" in problems(edited)) == (price != 1)


@pytest.mark.parametrize(("price", "answer"), [(1, 1), (2, None)])
def test_record_without_a_value_is_compared_by_its_bytes(price, answer):
    with Tills(1, partial(Till, wording="{}")) as cluster:
        cluster.crash("n1")
        record = cluster.servers["n1"].disk.digests
        fields = json.loads(record)
        del fields["value"]
        record[:] = json.dumps(fields).encode()
        cluster.deploy("n1", price=price, wording="now {}")

        assert cluster.answers() == {"n1": answer}


def test_members_compare_bytes_if_one_reports_no_value(monkeypatch):
    monkeypatch.setattr("pyraft._util.snapshot_values.hash_value", partial(next_value, iter(range(10**6))))
    with Tills(3, Till) as cluster:
        cluster.deploy(follower(cluster), wording="done")
        cluster.sell(6)

        assert set(cluster.answers().values()) == {2}


def next_value(calls, data, on_progress):
    """Return no value for every third hash, like a member whose snapshot is too large to decode."""
    return b"value" if next(calls) % 3 else None
