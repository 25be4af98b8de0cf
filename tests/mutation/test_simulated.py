"""Tests that the mutants apply to the current library, and that the runner classifies them correctly."""

import textwrap
from dataclasses import replace

import pytest

from tests.mutation.simulated.catalogue import MUTANTS
from tests.mutation.simulated.caught_by import is_seed, read_checks, write_checks
from tests.mutation.simulated.mutant import Mutant
from tests.mutation.simulated.planting import PROJECT, DoesNotFitError, mutated_files, replace_code
from tests.mutation.simulated.run import Search, run
from tests.mutation.simulated.staleness import reference_error, stale_references


def named(name: str) -> Mutant:
    return next(mutant for mutant in MUTANTS if mutant.name == name)


def test_catalogue_has_enough_mutants_with_unique_names():
    assert len(MUTANTS) >= 100
    assert sum(mutant.threads for mutant in MUTANTS) >= 12
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


def test_every_mutant_has_a_recorded_seed_or_an_existing_test():
    checks = read_checks()

    assert checks.keys() == {mutant.name for mutant in MUTANTS}, 'run make mutants ARGS="name of the mutant"'
    for test in {check for check in checks.values() if not is_seed(check)}:
        file, *_, function = test.partition("[")[0].split("::")
        assert f"def {function}(" in (PROJECT / file).read_text(encoding="utf-8"), f"{test} does not exist"


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_mutant_applies_and_has_no_stale_references(mutant):
    assert stale_references(mutant) == []


def with_code(code: str) -> Mutant:
    """Return a mutant that adds ``code`` to the top of a module which every server imports."""
    return Mutant(
        "added", "core/state/node_state.py", "import struct\n", f"import struct\n{code}\n", "nothing"
    )


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("code", "problems"),
    [
        ("def f(): from ..moved import x", ["cannot import x from ..moved"]),
        ("def f(): from pyraft.errors import Renamed", ["cannot import Renamed from pyraft.errors"]),
        ("def f(): import pyraft.moved", ["cannot import pyraft.moved"]),
        ("def f(): return renamed", ["undefined name renamed"]),
        ("def f(node): node.renamed_method()", ["unknown attribute renamed_method"]),
        ("def f(node): node.renamed_field = 0", ["unknown attribute renamed_field"]),
        ("def f(node): node.own_field = 0; return node.own_field", []),
        ("def f(raft): from pyraft import errors; return raft.commit_index.bit_count(), errors", []),
    ],
)
def test_stale_references_are_found_without_running_the_mutant(code, problems):
    assert stale_references(with_code(code)) == problems


def test_a_mutant_that_removes_a_needed_import_is_stale():
    mutant = Mutant("removed", "core/state/node_state.py", "import struct\n", "", "nothing")

    assert stale_references(mutant) == ["undefined name struct"]


def test_a_mutant_that_does_not_compile_is_rejected():
    with pytest.raises(SyntaxError):
        stale_references(with_code("return"))


@pytest.mark.parametrize(
    ("output", "is_broken"),
    [
        ("E       NameError: something", True),
        ("n1 stopped by itself: NodeFailedError(AttributeError('something'))", True),
        ("the leader failed: 'Node' object has no attribute 'renamed'", True),
        ("    except AttributeError:", False),
        ("    raise AttributeError('read-only')", False),
        ("I1: n1 and n2 both lead term 3", False),
    ],
)
def test_reference_errors_are_recognized_even_when_wrapped(output, is_broken):
    assert bool(reference_error(output)) == is_broken


def test_a_mutant_that_changes_only_comments_is_stale():
    assert stale_references(with_code("# a comment")) == ["no change to the code of core/state/node_state.py"]


@pytest.mark.parametrize("depth", [0, 4, 12])
@pytest.mark.parametrize("start", ["    if a:", "a:"], ids=["whole line", "within a line"])
def test_edit_follows_a_block_that_has_moved_and_has_other_comments(start, depth):
    text = textwrap.indent("if a:  # new\n\n    # also new\n    b()\nc()\n", " " * depth)

    mutated = replace_code(text, f"{start}\n        b()  # old\n", f"{start}\n        pass\n    b()\n")

    assert mutated == textwrap.indent("if a:\n    pass\nb()\nc()\n", " " * depth)


@pytest.mark.parametrize("before", ["    b()\n    c()\n", "d()", "    # d()\n", "    a:\n"])
def test_edit_matches_neither_other_nesting_nor_comments_nor_the_end_of_a_line(before):
    with pytest.raises(DoesNotFitError):
        replace_code("if a:\n    b()\nc()\n# d()\n", before, "")


def test_edit_must_match_exactly_once():
    for before in ("this text is nowhere", "import"):
        with pytest.raises(DoesNotFitError, match=r"state\.py contains the text to replace"):
            mutated_files(Mutant("wrong", "core/state/node_state.py", before, "", "nothing"))


@pytest.fixture
def judge(tmp_path):
    """A function that runs mutants with the given record, and returns their verdicts and the new record."""

    def run_with(mutants, checks, seconds=0.0, tests=()):
        path = tmp_path / "caught_by.json"
        write_checks(checks, path)
        results = run(mutants, Search(seconds, tests), 1, path)
        return [results[mutant.name].verdict for mutant in mutants], read_checks(path)

    return run_with


NO_COMMIT = named("no-op-not-appended")  # Every seed catches it.
OVERTAKEN = named("overtaken-restore-not-skipped")
OVERTAKEN_TESTS = "tests/sim/safety/test_overtaken_restores.py"
HARMLESS = with_code("unused = 0")


@pytest.mark.nightly
def test_recorded_seed_is_tried_first_and_a_missing_one_is_searched_for(judge):
    mutants = [replace(NO_COMMIT, name=name) for name in ("short", "long", "new")]
    recorded = {"short": "short seed 5", "long": "long seed 1", "not selected": "short seed 9"}

    assert judge(mutants, recorded, seconds=60) == (["caught"] * 3, recorded | {"new": "short seed 0"})


@pytest.mark.nightly
def test_harmless_mutant_escapes_its_recorded_check_and_the_search(judge):
    mutants = [replace(HARMLESS, name=name) for name in ("seed", "test")]
    recorded = {"seed": "short seed 1", "test": read_checks()[OVERTAKEN.name]}

    assert judge(mutants, recorded, seconds=0.5) == (["ESCAPED"] * 2, recorded)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("recorded", "tests"),
    [(f"{OVERTAKEN_TESTS}::test_renamed", ()), ("short seed 0", (OVERTAKEN_TESTS,))],
    ids=["in the file of a renamed test", "among the given tests"],
)
def test_a_single_test_is_found_and_recorded(judge, recorded, tests):
    verdicts, checks = judge([OVERTAKEN], {OVERTAKEN.name: recorded}, tests=tests)

    assert (verdicts, checks) == (["caught"], {OVERTAKEN.name: read_checks()[OVERTAKEN.name]})


@pytest.mark.nightly
def test_a_test_that_also_fails_without_the_mutant_does_not_count(judge, tmp_path, monkeypatch, capsys):
    (tmp_path / "failing.py").write_text("def pytest_runtest_call():\n    raise ValueError('always')\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTEST_PLUGINS", "failing")
    recorded = {HARMLESS.name: read_checks()[OVERTAKEN.name]}

    assert judge([HARMLESS], recorded) == (["NOT COUNTED"], recorded)
    assert "also fails without it: ValueError: always" in capsys.readouterr().out


@pytest.mark.nightly
def test_pinned_digests_do_not_count(judge):
    assert judge([NO_COMMIT], {}, tests=("tests/sim/smoke/test_digests.py",)) == (["ESCAPED"], {})


@pytest.mark.nightly
@pytest.mark.parametrize("tests", [(), (OVERTAKEN_TESTS,)], ids=["seeds", "tests"])
def test_a_mutant_that_dies_of_a_stale_reference_is_reported_as_broken(judge, tests, capsys):
    # The first dies at import, the others in a server's thread, where the simulator reports a violation.
    working = named("own-vote-saved-after-requests")
    indent = working.before.removesuffix(working.before.lstrip())
    mutants = [
        replace(with_code("import pyraft.moved"), name="ModuleNotFoundError"),
        replace(working, name="NameError", after=f"{indent}renamed()", also=()),
        replace(working, name="AttributeError", after=f"{indent}self.renamed()", also=()),
    ]

    assert judge(mutants, {}, seconds=5, tests=tests) == (["BROKEN"] * 3, {})
    output = capsys.readouterr().out
    assert all(f"{mutant.name}: {mutant.name}" in output for mutant in mutants)
