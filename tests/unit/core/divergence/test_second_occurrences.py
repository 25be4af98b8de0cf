"""What a first doubt, verdict or pass over a state leaves behind does not decide the second one."""

import threading
from types import SimpleNamespace

from pyraft.core.apply.record.refusal import Refusal
from pyraft.core.rules.verification_schedule import VerificationSchedule
from pyraft.core.snapshot import peer_streams
from pyraft.core.state.verdict import Verdict


def test_a_second_doubt_does_not_inherit_the_backoff_of_the_first():
    schedule = VerificationSchedule(300)
    for now in range(10):
        schedule.begin_doubt(now)
    assert not schedule.is_doubt_due(11, is_refusing=False)
    schedule.end_doubt()
    assert schedule.is_doubt_due(11, is_refusing=False)
    schedule.begin_doubt(11)
    assert schedule.is_doubt_due(12, is_refusing=False)


def test_a_quick_verification_ends_the_pause_and_the_timeout_of_a_slow_one():
    schedule = VerificationSchedule(30)
    schedule.record_end(0, 100)
    assert not schedule.is_periodic_due(499) and schedule.begin_period(500) == 400
    schedule.record_end(500, 501)
    assert schedule.is_periodic_due(530) and schedule.begin_period(530) == 30


def test_a_repaired_member_refuses_again_after_a_second_verdict_until_a_second_repair():
    refusal, changes = Refusal("n1"), []
    refusal.on_change = lambda: changes.append(refusal.is_active)
    for index in 10, 20:
        refusal.set_verdict(Verdict("the same reason", at=index))
        refusal.on_state_replaced(index + 1)
    assert changes == [True, False, True, False]


def test_the_pass_for_the_checksum_leaves_a_held_state_for_the_transfer():
    stream, wakes = SimpleNamespace(chunks=lambda: iter([b"sta", b"te"])), []
    held = SimpleNamespace(meta=SimpleNamespace(size=5), stream=stream, lock=threading.Lock(), now=float)
    held.is_released = held.is_read = False
    source = peer_streams._Reader(held, lambda: wakes.append(None))

    assert peer_streams.preview_of(source).read(100) == b"state"
    assert not held.is_read and not wakes
    assert source.read(100) == b"state"
    assert held.is_read and wakes
