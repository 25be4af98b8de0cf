"""Tests that the mutants apply to the current library, and that the runner classifies them correctly."""

import textwrap
from dataclasses import replace

import pytest

from tests.mutation.simulated.catalogue import MUTANTS
from tests.mutation.simulated.mutant import Mutant
from tests.mutation.simulated.planting import PROJECT, DoesNotFitError, mutated_files, replace_code
from tests.mutation.simulated.run import QUICK_SEED, Runner, report
from tests.mutation.simulated.staleness import reference_error, stale_references


def named(name: str) -> Mutant:
    return next(mutant for mutant in MUTANTS if mutant.name == name)


def test_catalogue_has_enough_mutants_with_unique_names():
    assert len(MUTANTS) >= 100
    assert sum(mutant.threads for mutant in MUTANTS) >= 12
    assert len({mutant.name for mutant in MUTANTS}) == len(MUTANTS)


def test_scripts_exist():
    assert all((PROJECT / mutant.script).is_file() for mutant in MUTANTS if mutant.script)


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


@pytest.mark.nightly
def test_a_mutant_that_dies_of_a_stale_reference_is_reported_as_broken(capsys):
    # The first dies at import, the others in a server's thread, where the simulator reports a violation.
    working = named("own-vote-saved-after-requests")
    indent = working.before.removesuffix(working.before.lstrip())
    mutants = [
        replace(with_code("import pyraft.moved"), name="ModuleNotFoundError"),
        replace(working, name="NameError", after=f"{indent}renamed()", also=()),
        replace(working, name="AttributeError", after=f"{indent}self.renamed()", also=()),
    ]
    runner = Runner(mutants, max_seeds=20, seconds=1.0, jobs=1)
    for record in runner.records.values():
        record.tried, record.calm = QUICK_SEED, False

    runner.run()

    assert not report(runner)
    output = capsys.readouterr().out
    assert "0 escaped, 3 broken" in output
    for error, record in runner.records.items():
        assert (record.caught, record.tried) == (None, QUICK_SEED + 1)
        assert f"BROKEN: {error}: {error}" in output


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


@pytest.mark.nightly
@pytest.mark.parametrize(("short_seeds", "length"), [(0, "long"), (20, "short")])
def test_mutant_is_caught_within_a_few_seeds(short_seeds, length):
    name = "adopted-term-not-saved"  # One mutant is enough here, because `make mutants` runs them all.
    runner = Runner([named(name)], max_seeds=20, short_seeds=short_seeds, seconds=1.0, jobs=1)
    runner.records[name].tried = QUICK_SEED

    runner.run()

    assert runner.records[name].caught is not None
    assert runner.records[name].length == length


@pytest.mark.parametrize(
    ("results", "is_caught"),
    [(["test", ""], True), (["test", "test"], False), ([""], False)],
    ids=["fails with the mutant", "always fails", "never fails"],
)
def test_script_counts_only_if_it_passes_without_the_mutant(monkeypatch, results, is_caught):
    mutant, pending = named("overtaken-restore-not-skipped"), iter(results)
    monkeypatch.setattr("tests.mutation.simulated.run.find_failing_test", lambda *_: next(pending))
    runner = Runner([mutant], jobs=1)

    runner._try_script(mutant.name)

    assert report(runner) == is_caught


@pytest.mark.nightly
def test_harmless_mutant_is_not_caught():
    harmless = Mutant(
        "harmless", "core/state/node_state.py", "import struct\n", "import struct  # as before\n", "nothing"
    )
    runner = Runner([harmless], max_seeds=QUICK_SEED + 1, short_seeds=2, seconds=1.0, jobs=1)
    runner.records["harmless"].tried = QUICK_SEED

    runner.run()

    record = runner.records["harmless"]
    assert (record.caught, record.tried, record.calm) == (None, QUICK_SEED + 1, True)
    assert record.tried_short == 2
