"""Tests that using a future in place of its result is reported, and that correct uses are not."""

import textwrap
import warnings

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running

pytestmark = pytest.mark.quick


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
        ("if not lock.acquire(): 1 / 0", TypeError),
        ("lock.acquire(*[1]) and 1 / 0", TypeError),
        ("failed = not lock.acquire()", TypeError),
        ("if lock.acquire() == True: 1 / 0", TypeError),
        pytest.param("if lock.acquire():" + " 1 / 0;" * 200, TypeError, id="long jump"),
        ("while client.queue('jobs').take(0): 1 / 0", TypeError),
        ("future = raft.barrier()\nif future: future.result()", RuntimeWarning),
        ("all([client.get('key')])", RuntimeWarning),
        ("client.get('key') == b'1'", RuntimeWarning),
        ("'1' != raft.barrier()", RuntimeWarning),
        ("raft.barrier() == 1.5", RuntimeWarning),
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
        "ok = lock.acquire()\nif ok: pass",
        "ok = None\nok = lock.acquire()\nrepr(ok)\nif not ok: pass",
        "if ok := lock.acquire(): pass",
        "def attempt(): return lock.acquire()\nok = attempt()\nbool(ok)",
        "held = [lock.acquire()]\nok = held[0] and held[0]",
    ],
)
def test_stored_acquire_warns_when_tested_and_remains_usable(names, code):
    scope = {**names, "__name__": "application"}
    with pytest.warns(RuntimeWarning, match=r"\.result\(\).*is not None.*blocking\(\)") as caught:
        exec(code, scope)
    assert [warning.filename for warning in caught] == ["<string>"]
    scope["ok"].result().release()


def test_warning_is_an_error_in_this_test_suite(names):
    with pytest.raises(RuntimeWarning):
        bool(names["raft"].barrier())


@pytest.mark.parametrize(
    "code",
    [
        "future = lock.acquire()\nif future is not None: future.result().release()",
        "future = client.get('key')\nassert future != None and future in [None, raft.barrier(), future]\n"
        "assert future not in {1, 'key', b'1'}\n"
        "assert {future: 1}[future] and future in {future} and future != client.get('key')",
        "from collections.abc import Iterable\nassert not isinstance(client.get('key'), Iterable)",
        "assert not hasattr(client.get('key'), 'value')",
        "import asyncio\nasync def main():\n    future = client.get('key')\n    await asyncio.wait_for(future, 60)\n"
        "    await asyncio.gather(client.get('key'), asyncio.wrap_future(client.get('key')))\n"
        "    await asyncio.wait([asyncio.ensure_future(raft.barrier()), asyncio.shield(raft.barrier())])\n"
        "    for done in asyncio.as_completed([client.get('key'), raft.barrier()]): await done\n"
        "asyncio.run(main(), debug=True)",
        "from concurrent.futures import wait\nwait([client.get('key'), raft.barrier()])",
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
