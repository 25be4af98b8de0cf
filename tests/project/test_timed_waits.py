"""Keeps out a timed wait that a signal can make endless. See "Signals" in docs/design/threads.md."""

import ast

import pytest

from tests.support.project import PROJECT

UNTIMED_USERS = {
    "benchmarks/limits.py",
    "pyraft/embedding/member.py",
    "pyraft/runtime/threads.py",
    "pyraft/transport/_grpc/client.py",
    "pyraft/transport/_grpc/server.py",
    "pyraft/transport/_tcp/client.py",
    "tests/mutation/simulated/run.py",
    "tests/sim/engine/test_determinism_guard.py",
}
"""The files that may create a ``SimpleQueue``. All others use an ``Inbox`` or ``queue.Queue``."""


def calls(source, name):
    found = (node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    return [call for call in found if ast.unparse(call.func).rpartition(".")[2].partition("[")[0] == name]


def is_timed(get):
    blocks = len(get.args) == 2 and ast.unparse(get.args[0]) == "True"
    return blocks or any(keyword.arg == "timeout" for keyword in get.keywords)


def test_only_known_files_create_a_simple_queue():
    found = {
        path.relative_to(PROJECT).as_posix()
        for folder in ("pyraft", "examples", "benchmarks", "tools", "tests")
        for path in (PROJECT / folder).rglob("*.py")
        if not path.is_relative_to(PROJECT / "benchmarks/results")  # It can hold copies of other commits.
        if b"SimpleQueue" in (source := path.read_bytes()) and calls(source, "SimpleQueue")
    }
    assert found == UNTIMED_USERS


@pytest.mark.parametrize("path", sorted({*UNTIMED_USERS, "pyraft/transport/grpc_transport.py"}))
def test_simple_queues_get_no_timeout(path):
    assert not [ast.unparse(get) for get in calls((PROJECT / path).read_bytes(), "get") if is_timed(get)]
