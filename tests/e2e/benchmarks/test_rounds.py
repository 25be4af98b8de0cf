"""Tests for session scheduling, void sessions and resuming an interrupted run."""

import json

import pytest

from benchmarks import results, rounds, turns
from benchmarks.cluster import WrongResultError, check_states
from benchmarks.plan import Case, Group
from benchmarks.results import Results
from benchmarks.subjects import Subject

A, B, C = (Subject("pyraft", "lmdb", "tcp", label=label) for label in "abc")
WORK = Case("one", "one at a time", "clients", {"clients": 1})


def group(**changes):
    return Group(**{"name": "load", "subjects": [A, B, C], "rounds": 2, "cases": [WORK], **changes})


@pytest.fixture
def saved(tmp_path):
    return Results(tmp_path / "run.jsonl", {"cores": 2}, "code")


def measured(*_):
    return {"one": {"per_second": 1.0}}


def quiet(_):
    pass


def test_each_round_starts_with_next_subject():
    order = [(round, subject.label) for _, round, subject in rounds.order([group(rounds=3)])]

    assert order == [(0, "a"), (0, "b"), (0, "c"), (1, "b"), (1, "c"), (1, "a"), (2, "c"), (2, "a"), (2, "b")]


def test_two_subjects_alternate_going_first():
    order = [subject.label for _, _, subject in rounds.order([group(subjects=[A, B], rounds=4)])]

    assert order == ["a", "b", "b", "a", "a", "b", "b", "a"]


def test_interrupted_run_resumes(saved, tmp_path):
    def dies_at_the_fourth(*_):
        if len(saved.sessions) == 3:
            raise KeyboardInterrupt
        return measured()

    with pytest.raises(KeyboardInterrupt):
        rounds.run([group()], saved, dies_at_the_fourth, tmp_path, quiet)
    calls = []

    def counts(test_group, subject, round, folder):
        calls.append((round, subject.label))
        return measured()

    again = Results(saved.path, {"cores": 2}, "code")
    assert rounds.run([group()], again, counts, tmp_path, quiet) == []
    assert calls == [(1, "b"), (1, "c"), (1, "a")]


def test_partially_written_session_is_measured_again(saved, tmp_path):
    rounds.run([group(rounds=1)], saved, measured, tmp_path, quiet)
    saved.path.write_text(saved.path.read_text()[:-20])

    again = Results(saved.path, {}, "code")

    assert [session.subject for session in again.sessions] == [A.name, B.name]
    assert not again.done("load", C.name, 0, group().digest())
    rounds.run([group(rounds=1)], again, measured, tmp_path, quiet)
    assert len(results.read(saved.path)[1]) == 3


def test_results_of_different_code_are_moved_aside(saved, tmp_path):
    rounds.run([group(rounds=1)], saved, measured, tmp_path, quiet)

    other = Results(saved.path, {}, "changed code")

    assert other.sessions == []
    assert len(results.read(tmp_path / "run.1.jsonl")[1]) == 3


def test_changed_group_settings_invalidate_sessions(saved, tmp_path):
    rounds.run([group(rounds=1)], saved, measured, tmp_path, quiet)

    assert saved.done("load", A.name, 0, group(rounds=5).digest())
    assert not saved.done("load", A.name, 0, group(seconds=9.0).digest())


def test_wrong_result_voids_session_and_is_retried(saved, tmp_path):
    attempts = []

    def wrong_at_first(*_):
        attempts.append(1)
        if len(attempts) == 1:
            raise WrongResultError("the servers differ")
        return measured()

    missing = rounds.run([group(subjects=[A], rounds=1)], saved, wrong_at_first, tmp_path, quiet)

    assert missing == []
    assert [bool(session.void) for session in saved.sessions] == [True, False]
    assert "the servers differ" in saved.sessions[0].void


def test_session_that_keeps_failing_is_reported(saved, tmp_path):
    def wrong(*_):
        raise WrongResultError("the servers differ")

    messages = []
    missing = rounds.run([group(subjects=[A], rounds=1)], saved, wrong, tmp_path, messages.append)

    assert [session.subject for session in missing] == [A.name]
    assert len(saved.sessions) == rounds.ATTEMPTS
    assert "VOID" in messages[0]
    assert not saved.done("load", A.name, 0, group().digest())


def test_server_files_are_removed_after_failure(saved, tmp_path):
    def leaves_files(test_group, subject, round, folder):
        (folder / "log").write_text("x")
        raise RuntimeError("stopped")

    rounds.run([group(subjects=[A], rounds=1)], saved, leaves_files, tmp_path, quiet)

    assert [path.name for path in tmp_path.iterdir()] == [saved.path.name]


def test_results_file_is_json_lines(saved, tmp_path):
    rounds.run([group(rounds=1)], saved, measured, tmp_path, quiet)

    lines = [json.loads(line) for line in saved.path.read_text().splitlines()]

    assert lines[0] == {"code": "code", "cores": 2}
    assert {line["subject"] for line in lines[1:]} == {A.name, B.name, C.name}


@pytest.mark.parametrize(
    ("states", "submitted"),
    [
        ([(5, 1), (5, 2)], None),
        ([(5, 1), (4, 1)], None),
        ([(5, 1), (5, 1)], 6),
        ([(5, 1), (5, 1)], 4),
    ],
    ids=["another digest", "another count", "a command is missing", "a command came twice"],
)
def test_incorrect_states_are_rejected(states, submitted):
    with pytest.raises(WrongResultError):
        check_states([{"count": count, "digest": digest} for count, digest in states], submitted)


def test_correct_states_return_command_count():
    assert check_states([{"count": 5, "digest": 1}] * 3, 5) == 5


def test_turns_give_up_on_servers_that_keep_failing(saved, tmp_path):
    class Broken(Subject):
        def command(self, settings):
            return ["sh", "-c", "echo no disk >&2"]

    assert not turns.run(group(subjects=[Broken("pyraft", "lmdb", "tcp")]), saved, tmp_path, quiet)

    assert ["no disk" in session.void for session in saved.sessions] == [True] * rounds.ATTEMPTS
    assert list(tmp_path.iterdir()) == [saved.path]
