"""Tests that using a future in place of its result is reported, and that correct uses are not."""

from __future__ import annotations

import textwrap
import warnings

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def names(tmp_path_factory):
    with (
        running(tmp_path_factory.mktemp("servers"), size=1) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT) as client,
    ):
        client.put("key", b"1").result()
        yield {"client": client, "raft": server.raft, "lock": client.lock("lock", slots=100)}


@pytest.fixture(params=["module", "function"])
def run(request, names):
    """Run code with warnings as errors. Variables compile differently in a module and in a function."""

    def run(code):
        if request.param == "function":
            code = f"def main():\n{textwrap.indent(code, '    ')}\nmain()"
        with warnings.catch_warnings():
            warnings.simplefilter("error", RuntimeWarning)
            exec(code, {**names, "__name__": "application"})

    return run


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("if lock.acquire(timeout=1): 1 / 0", TypeError),
        ("if lock.acquire(\n    timeout=1,\n): 1 / 0", TypeError),
        ("acquired = lock.acquire(timeout=1)\nif acquired: 1 / 0\nif not acquired: pass", TypeError),
        ("while job := client.queue('jobs').take(0): job.item", TypeError),
        ("if client.get('missing'): 1 / 0", RuntimeWarning),
        ("if not client.delete('missing'): 1 / 0", RuntimeWarning),
        ("entry = client.get('missing')\nprint(entry.value if entry else None)", RuntimeWarning),
        ("client.get('missing') or 1 / 0", RuntimeWarning),
        ("client.add('count') == 1", RuntimeWarning),
        ("count = client.add('count')\n1 != count", RuntimeWarning),
        ("client.add('count') in (1, 2)", RuntimeWarning),
        ("if raft.verify_leader(): 1 / 0", RuntimeWarning),
        ("found = raft.read(lambda fsm: False, timeout=float(5))\nif found: 1 / 0", RuntimeWarning),
        ("with lock as hold:\n    while not hold.lost: 1 / 0", RuntimeWarning),
        ("client.add('count') > 1", TypeError),
        ("for entry in client.list(): pass", TypeError),
        ("'key' in client.list()", TypeError),
        ("len(client.list())", TypeError),
        ("with client.get('key'): pass", TypeError),
        ("client.get('key').value", AttributeError),
        ("client.get('key').revision", AttributeError),
        ("raft.barrier().value", AttributeError),
    ],
)
def test_future_used_as_its_result_is_reported(run, code, error):
    with pytest.raises(error, match=r"\.result\(\) on it, or await it"):
        run(code)


@pytest.mark.parametrize(
    "code",
    [
        "future = lock.acquire()\nif future: future.result().release()",
        "future = raft.barrier()\nif future: future.result()",
        "last = None\nfor _ in range(2):\n    last = client.put('key', b'1')\n    assert last",
        "pending = {'key': client.get('key')}\nassert pending.get('key') and all(pending.values())",
        "pending = {'key': raft.barrier()}\nassert pending.get('key')",
        "def finish(future): return future and future.result()\nassert finish(client.get('key'))",
        "future = client.get('key')\ndef finish(): future.result()\nif future: finish()",
        "future = client.get('key')\nassert future != None and future in [None, 1, future]\n"
        "assert {future: 1}[future] and future in {future} and future != client.get('key')",
        "from collections.abc import Iterable\nassert not isinstance(client.get('key'), Iterable)",
        "assert not hasattr(client.get('key'), 'value')",
        "import asyncio\nasync def main():\n    future = client.get('key')\n    if future: await future\n"
        "    await asyncio.gather(client.get('key'), asyncio.wrap_future(client.get('key')))\n"
        "asyncio.run(main())",
        "from concurrent.futures import as_completed\n"
        "for future in as_completed([lock.acquire(), lock.acquire()]): future.result().release()",
    ],
)
def test_correct_use_of_a_future_is_not_reported(run, code):
    run(code)


def test_dropped_acquire_warns_on_the_line_that_drops_it(names):
    with names["client"].lock("dropped"), pytest.warns(RuntimeWarning, match="dropped unused") as caught:
        names["client"].lock("dropped").acquire()
    assert [warning.filename for warning in caught] == [__file__]
