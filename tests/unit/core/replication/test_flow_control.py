"""Tests for the pauses between reads for a peer that is far behind."""

from pyraft.core.replication.flow_control import CatchUpThrottle
from tests.support.nodes import ManualClockRuntime


def test_reads_are_small_and_paused_only_while_commands_arrive():
    runtime = ManualClockRuntime()
    throttle = CatchUpThrottle(runtime, 100)

    def read(last_index):
        started_at = runtime.at
        throttle.record_last_index(last_index, started_at)
        entries = throttle.start_read()
        runtime.at += 0.001
        throttle.finish_read(started_at)
        return entries, throttle.resume_at > runtime.at

    assert read(100) == (2048, False)
    assert read(101) == read(101) == (160, True)
    assert read(1000) == (512, True)
    runtime.at += 1
    assert read(1000) == (2048, False)
