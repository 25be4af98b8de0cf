"""Tests that the mutants apply to the current library, and that the runner classifies them correctly."""

import pytest

from tests.mutation.planted.__main__ import main
from tests.mutation.planted.catalogue import SUITES
from tests.mutation.planted.suite import Suite
from tests.mutation.simulated.failing_tests import find_failing_test
from tests.mutation.simulated.mutant import Mutant
from tests.mutation.simulated.planting import PROJECT
from tests.mutation.simulated.staleness import stale_references

MUTANTS = [mutant for suite in SUITES for mutant in suite.mutants]


def test_mutant_names_are_unique_and_their_test_files_exist():
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS) >= 80
    for suite in SUITES:
        assert all((PROJECT / test).is_file() for test in suite.tests)


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_applies_and_has_no_stale_references(mutant):
    assert stale_references(mutant) == []


@pytest.mark.nightly
def test_real_bug_is_caught_and_a_harmless_mutant_is_not():
    tests = ("tests/unit/runtime/test_durations.py",)
    file, before = "runtime/durations.py", "import re\n"
    harmless = Mutant("harmless", file, before, before + "\n", "nothing")
    wrong = Mutant(
        "wrong", file, "return value.total_seconds()", "return value.days", "a timedelta counts seconds"
    )
    broken = Mutant("broken", file, before, before + "raise ValueError()\n", "nothing")

    assert find_failing_test(harmless, tests) == ""
    assert "tests/unit/runtime/test_durations.py::" in find_failing_test(wrong, tests)
    with pytest.raises(RuntimeError, match="pytest could not run"):
        find_failing_test(broken, tests)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("after", "error"),
    [
        ("from pyraft.moved import ones", "ModuleNotFoundError"),
        ("return _RENAMED", "NameError"),
        ("return value.renamed", "AttributeError"),
    ],
)
def test_a_mutant_that_dies_of_a_stale_reference_is_reported_as_broken(after, error, monkeypatch, capsys):
    bug = ("stale", "runtime/durations.py", "return value.total_seconds()", after)
    suite = Suite("durations", ("tests/unit/runtime/test_durations.py",), (bug,))
    monkeypatch.setattr("tests.mutation.planted.__main__.SUITES", [suite])

    assert main([]) == 1
    output = capsys.readouterr().out
    assert f"stale: BROKEN: {error}" in output
    assert "0 of 1 caught, 1 broken" in output


def test_unknown_mutant_name_is_an_error(capsys):
    assert main(["no such bug"]) == 2
    assert "no mutant name contains" in capsys.readouterr().err
