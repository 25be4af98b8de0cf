"""A running server names the method of its state machine that was running when its timers were late."""

import io
import logging
from contextlib import ExitStack
from dataclasses import replace

from pyraft import FSM, FSMSnapshot, Raft
from pyraft.runtime.cpu_usage import Sampler
from tests.support.clusters import WAIT_TIMEOUT, config, eventually, settle
from tests.support.ports import free_addresses


def test_each_method_is_named(tmp_path, caplog, monkeypatch):
    caplog.set_level(logging.WARNING, "pyraft.pauses")
    measure, named = Sampler.wait, set()

    def exaggerate(sampler, signal, timeout):
        sample = measure(sampler, signal, 0.02)
        calls = {call: 100.0 for call in sample.calls if call.ended_at is None and "paused" in call.thread}
        return replace(sample, late=100.0, cpu=100.0, calls=calls) if calls else sample

    def run_until_named(method):
        eventually(lambda: f". {method} has run for" in caplog.text, method)
        named.add(method)
        return b"state"

    class Captured(FSMSnapshot):
        def persist(self, sink):
            sink.write(run_until_named("FSMSnapshot.persist"))

    class Slow(FSM):
        def apply(self, log):
            pass

        def snapshot(self):
            run_until_named("FSM.snapshot")
            return Captured()

        def restore(self, source):
            run_until_named("FSM.restore")

        def digest(self):
            run_until_named("FSM.digest")
            return lambda: run_until_named("The result of FSM.digest")

    monkeypatch.setattr("pyraft.core.monitors.progress._STALL_SAMPLES", 10**9)
    monkeypatch.setattr(Sampler, "wait", exaggerate)
    members = dict(zip(["paused1", "paused2"], free_addresses(2), strict=True))
    with ExitStack() as stack:
        raft = settle(
            stack.enter_context(
                Raft.open(
                    tmp_path / id, id=id, address=address, fsm=Slow(), bootstrap=members, config=config()
                )
            )
            for id, address in members.items()
        )
        raft.apply(b"", WAIT_TIMEOUT, forward=True).result()
        backup = io.BytesIO()
        raft.backup(backup).result(WAIT_TIMEOUT)
        raft.verify_state(WAIT_TIMEOUT).result()
        backup.seek(0)
        raft.restore(backup).result(WAIT_TIMEOUT)

    assert len(named) == 5
