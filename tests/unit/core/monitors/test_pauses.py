"""The warnings about late timers, from injected measurements."""

from threading import Event

import pytest

from pyraft.core.monitors.pauses import PauseMonitor, PauseWarnings
from pyraft.runtime.cpu_usage import Call, Sample
from tests.support.nodes import server
from tests.support.project import without_pauses


def warnings_for(*samples, timeout=1.0, has_peers=True):
    texts = []
    warnings = PauseWarnings(texts.append)
    for sample in (*samples, Sample(samples[-1].ended_at, 0.1, 0.0, 0.0)):
        warnings.add(sample, timeout, has_peers)
    assert without_pauses("\n".join([*texts, "other"])) == "other"
    return texts


def snapshot(began_at, ended_at, cpu):
    return {Call("FSM.snapshot", "pyraft-n1-fsm", began_at, ended_at, cpu_at_end=cpu): cpu}


@pytest.mark.parametrize(("ended_at", "duration"), [(0.4, "took 0.35 s"), (None, "has run for 0.45 s")])
def test_call_is_named_well_before_it_costs_an_election(ended_at, duration):
    [text] = warnings_for(Sample(0, 0.1, 0.3, 0.36, calls=snapshot(0.05, ended_at, 0.35)))
    assert f"FSM.snapshot {duration}" in text


def test_call_that_blocks_with_the_gil_is_named():
    [text] = warnings_for(Sample(0, 0.1, 2, 0.01, calls=snapshot(0.05, 2.1, 0)))
    assert "FSM.snapshot took 2.05 s" in text


def test_slow_call_that_delays_no_timer_is_not_reported():
    assert not warnings_for(Sample(9, 0.1, 0.001, 0.1, calls=snapshot(0, 9.1, 0.1)))


@pytest.mark.parametrize("cpu", [0, 2], ids=["sleeping", "compressing"])
def test_call_is_not_blamed_for_another_thread(cpu):
    [text] = warnings_for(Sample(0, 0.1, 2, 2.1 + cpu, False, snapshot(0.05, 2.1, cpu), [("web", 2.1)]))
    assert "'web'" in text
    assert "snapshot" not in text
    assert "collection" not in text


@pytest.mark.parametrize("span", [(-1, 2.1), (0, None), (0, 0.1)])
def test_call_is_not_blamed_for_a_stop(span):
    [text] = warnings_for(Sample(0, 0.1, 2, 0.1, calls=snapshot(*span, 0.1)))
    assert "stopped, throttled" in text
    assert "snapshot" not in text


def test_collection_is_reported_and_no_bystander_is_named():
    [text] = warnings_for(Sample(0, 0.1, 2, 2, has_collected=True, threads=[("bystander", 0.01)]))
    assert "full garbage collection" in text
    assert "bystander" not in text


def test_pause_that_risks_no_election_is_not_reported():
    assert not warnings_for(Sample(0, 0.1, 0.4, 0.4))
    assert not warnings_for(Sample(0, 0.1, 2, 2), timeout=5)
    assert not warnings_for(Sample(0, 0.1, 20, 20, threads=[("web", 20)]), has_peers=False)


def test_warning_repeats_after_a_minute_or_when_the_pause_doubles():
    texts = warnings_for(
        *(Sample(at, 0.1, late, 0) for at, late in [(0, 1), (5, 1.5), (9, 3), (20, 2), (90, 1)])
    )
    assert [text.split()[2] for text in texts] == ["1.00", "3.00", "1.00"]


@pytest.mark.parametrize(
    ("count", "late", "own", "web", "expected"),
    [
        pytest.param(500, 0.02, 0.01, 0.1, 1, id="busy application"),
        pytest.param(40, 0.02, 0.01, 0.1, 0, id="short burst"),
        pytest.param(500, 0.02, 0.04, 0.08, 0, id="peak throughput"),
        pytest.param(500, 0.02, 0.0, 0.005, 0, id="busy machine"),
        pytest.param(500, 0.002, 0.01, 0.1, 0, id="short switch interval"),
        pytest.param(500, 0.005, 0.01, 0.1, 0, id="one caller in a loop"),
    ],
)
def test_lasting_lateness(count, late, own, web, expected):
    threads = [("pyraft-n1-main", own), ("web", web)]
    texts = warnings_for(*(Sample(n * 0.12, 0.1, late, own + web, threads=threads) for n in range(count)))
    assert len(texts) == expected
    assert all("20 ms" in text and "'web'" in text for text in texts)


def test_samples_are_sparse_while_idle_and_include_a_pause_just_before_the_shutdown(caplog):
    caplog.set_level("WARNING", "pyraft.pauses")
    node, stopping, steps = server("1", term=1), Event(), []
    timeout = node.config.heartbeat_timeout
    idle, busy, paused = (0, 0), (0, timeout), (100 * timeout, 100 * timeout)
    script = iter([idle, busy, paused, idle])

    class Scripted:
        def wait(self, signal, step):
            steps.append(step / timeout)
            late, cpu = next(script)
            if late:
                stopping.set()
            return Sample(0, step, late, cpu)

    monitor = PauseMonitor(node, stopping)
    monitor._sampler = Scripted()
    monitor._sample(timeout)

    assert steps == pytest.approx([0.1, 0.25, 0.1, 0])
    assert "timers were" in caplog.text
