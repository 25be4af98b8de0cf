"""Operations whose duration grows with the size of the state."""

from types import SimpleNamespace

import pytest

from pyraft._program import verification
from pyraft.cli.main import main
from pyraft.futures import RaftFuture
from pyraft.runtime import ThreadRuntime
from tests.support.http_clusters import running


@pytest.mark.slow
def test_long_timeout_of_the_cli_reaches_the_operation(tmp_path, monkeypatch):
    with running(tmp_path, size=1) as (server,):
        raft, timeouts = server.raft, []
        verify, change = raft.verify_state, raft.change_members
        monkeypatch.setattr(raft, "verify_state", lambda timeout: timeouts.append(timeout) or verify(timeout))
        monkeypatch.setattr(
            raft, "change_members", lambda *args, **more: timeouts.append(args[1]) or change(*args, **more)
        )
        options = ["--servers", server.clients, "--timeout", "24h"]

        assert main(["verify", *options]) == 1  # A single member has nothing to compare.
        assert main(["members", "set", *options, f"n1={raft.status().address}"]) == 0

    assert len(timeouts) >= 2
    assert min(timeouts) > 86_000


@pytest.mark.parametrize(
    ("hash_seconds", "expected"),
    [(1, [(300, 300), (600, 300), (900, 300)]), (500, [(300, 300), (1800, 1200), (4500, 2000)])],
)
def test_slow_periodic_verification_gets_a_pause_and_a_longer_timeout(monkeypatch, hash_seconds, expected):
    clock, runs, pending = SimpleNamespace(now=0), [], []

    def verify_state(timeout):
        runs.append((clock.now, timeout))
        pending.append((clock.now + min(hash_seconds, timeout), future := RaftFuture(ThreadRuntime())))
        return future

    def wait(seconds):
        until = clock.now + seconds
        if pending and pending[0][0] <= until:
            clock.now, future = pending.pop()
            future.set_result(SimpleNamespace(outcome="equal", index=1, unchecked={}))
        clock.now = until
        return len(runs) == 3

    monkeypatch.setattr(verification, "_is_due", lambda raft: True)
    runtime = SimpleNamespace(now=lambda: clock.now, signal=lambda: SimpleNamespace(wait=wait))
    verification.PeriodicVerification(runtime, 300)._run(
        SimpleNamespace(state=None, verify_state=verify_state)
    )

    assert runs == expected
