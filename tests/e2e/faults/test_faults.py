"""Check the outcomes of four fault scenarios, and that the measurements and verdicts can fail.

Use ``make faults`` for all scenarios and their times.
"""

from math import inf

import pytest

from pyraft import NotAppliedError
from tests.e2e.faults.__main__ import judge, main
from tests.e2e.faults.isolation import run
from tests.e2e.faults.load import History, longest_gap
from tests.e2e.faults.network import UnavailableError
from tests.e2e.faults.scenarios import Result


@pytest.mark.nightly
@pytest.mark.timeout(300)  # Takes about twenty seconds on an idle machine.
@pytest.mark.parametrize("scenario", ["hung-disk", "large-packets", "hanging-fsm", "black-hole"])
def test_a_new_leader_serves_every_client_while_the_fault_lasts(scenario, tmp_path):
    try:
        result = run(scenario, "serve", tmp_path)
    except UnavailableError as error:
        pytest.skip(f"cannot inject faults: {error}")

    assert result.elections > 0
    assert result.slowest < inf, result
    assert result.reported != inf


def test_the_run_is_skipped_with_the_reason_if_namespaces_are_denied(tmp_path, monkeypatch, capsys):
    for tool in ("unshare", "nsenter", "mount", "ip"):
        (tmp_path / tool).write_text("#!/bin/sh\necho not permitted >&2; exit 1\n")
        (tmp_path / tool).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    assert main([]) == 0
    assert capsys.readouterr().out == "skipped: cannot create unprivileged namespaces: not permitted\n"


def test_a_lost_write_is_detected():
    history, values = History(), {}
    history.write("writer", values.__setitem__)
    history.check(values.get)

    with pytest.raises(AssertionError, match="not linearizable"):
        history.check(lambda key: b"")


def test_a_failed_write_may_take_effect_only_if_its_outcome_is_unknown():
    def check_after(error):
        def put(key, value):
            raise error

        history = History()
        with pytest.raises(type(error)):
            history.write("writer", put)
        history.check(lambda key: b"0")

    check_after(TimeoutError())
    with pytest.raises(AssertionError, match="not linearizable"):
        check_after(NotAppliedError("no leader"))


@pytest.mark.parametrize(
    ("served", "gap"),
    [([(1, 2), (11, 17)], 7), ([(11, 12)], 8), ([(11, 19), (12, 13)], 6), ([(9, 11)], inf), ([], inf)],
)
def test_a_gap_includes_both_ends_of_the_fault(served, gap):
    assert longest_gap(served, 10, 20) == gap


def result(*outages, slowest=1.0, **fields):
    return Result([*outages], {"watch": slowest}, **fields)


@pytest.mark.parametrize(
    ("row", "good", "bad"),
    [
        ("slow-links", result(1), result(1, elections=1)),
        ("slow-disks", result(3), result(3, has_lock=False)),
        ("slow-disks", result(3, has_lock=True), result(3, slowest=inf)),
        ("hung-disk", result(2, slowest=3.5), result(2, slowest=3.6)),
        ("hung-disk", result(2, has_lock=True), result(2, has_lock=False)),
        ("large-packets", result(3), result(3.1)),
        ("hanging-fsm", result(9, reported=15, elections=1), result(9, reported=16, elections=1)),
        ("hanging-fsm", result(9, reported=9, elections=1), result(9, reported=9)),
        ("black-hole", result(2, slowest=2.5), result(2, slowest=2.6)),
        ("black-hole", result(2), result(2.1)),
        ("forgotten-connections", result(2, slowest=3), result(2, slowest=3.1)),
        ("forgotten-connections", result(2), result(2, elections=1)),
        ("no-dns", result(1), result(1.1)),
        ("kill", result(0.1, 0.1, 5), result(0.01, 0.2, 0.2)),
        ("sigterm", result(3), result(3, slowest=inf)),
        ("sigterm", result(2), "FAILED"),
    ],
)
def test_each_subject_must_meet_the_target(row, good, bad):
    assert judge(row, {"serve": good, "etcd": result(1)}) == (True, "yes")
    assert judge(row, {"serve": good, "grpc": bad, "etcd": result(1)}) == (False, "NO: grpc")


def test_a_relative_target_is_not_judged_without_etcd():
    assert judge("kill", {"serve": result(1), "etcd": "skipped"}) == (True, "not judged")
