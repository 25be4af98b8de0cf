"""The generator makes valid mutants, and ``make mutate`` gives the right verdicts on a small project."""

import ast
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.mutation.generated import probe
from tests.mutation.generated.mutants import generate, mutated, with_probes
from tests.mutation.generated.selection import changed_lines, likeliest_files
from tests.support.project import PROJECT, environment

pytestmark = pytest.mark.quick

SOURCE = """\
def run(low, high):
    found = ["é"]
    if (total := low + high) and (
        (low)  # a < in a comment
        < high
    ):
        found.append(min(low, 2))
    logger.debug("found %s", found if found else None)
    return found, total
"""


def results_of(source, cases):
    names = {"logger": SimpleNamespace(debug=lambda *_: None)}
    exec(source, names)
    return [names["run"](*case) for case in cases]


def test_mutants_of_a_function():
    assert [(mutant.lines[0], mutant.description) for mutant in generate(SOURCE)] == [
        (3, "(total := (low + high)) and low < high -> True"),
        (3, "(total := (low + high)) and low < high -> False"),
        (3, "(total := (low + high)) -> True"),
        (4, "low < high -> True"),
        (4, "low < high -> <="),
        (7, "found.append(min(low, 2)) -> removed"),
        (7, "min(low, 2) -> low"),
        (7, "min(low, 2) -> 2"),
    ]


@pytest.mark.parametrize("case", [(1, 5), (3, 5), (5, 5), (5, 1), (-1, 1)])
def test_probes_change_nothing_and_report_each_mutant_that_changes_the_result(case, monkeypatch):
    differing, mutants = set(), generate(SOURCE)
    monkeypatch.setitem(sys.modules, "mutation_probe", probe)
    monkeypatch.setattr(probe, "hit", lambda number, differs=True: differs and differing.add(number))
    expected = results_of(SOURCE, [case])
    assert results_of(with_probes(SOURCE, mutants), [case]) == expected
    changing = {n for n, each in enumerate(mutants) if results_of(mutated(SOURCE, each), [case]) != expected}
    # A probe does not test the truth of a value that is no bool, so it reports mutants 1 and 2 more often.
    assert changing <= differing <= changing | {1, 2}
    assert changing


def test_mutants_of_real_code_compile_and_keep_their_line_numbers():
    source = (PROJECT / "pyraft/core/rules/election.py").read_text(encoding="utf-8")
    mutants = generate(source)
    texts = {mutated(source, mutant) for mutant in mutants[::4]} | {with_probes(source, mutants)}
    assert len(texts) > 5 and source not in texts
    assert {ast.parse(text).body[-1].end_lineno for text in texts} == {ast.parse(source).body[-1].end_lineno}


def make_project(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    for arguments in ["init"], ["add", "."], ["commit", "-m", "Start"]:
        subprocess.run([*git, *arguments], cwd=folder, check=True, capture_output=True)


def test_selection_of_lines_and_test_files(tmp_path, monkeypatch):
    make_project(
        tmp_path,
        {
            "shop/core/till.py": "price = 1\ndiscount = 2\n",
            "tests/test_another.py": "nothing",
            "tests/test_changed.py": "nothing",
            "tests/test_similar.py": "price discount",
            "tests/test_till.py": "price",
            "tests/unit/core/test_mirrored.py": "nothing",
            "tests/sim/smoke/test_digests.py": "price discount",
        },
    )
    monkeypatch.chdir(tmp_path)
    file, new = Path("shop/core/till.py"), Path("shop/new.py")
    for path in file, new:
        path.write_text("price = 1\ndiscount = 3\n")
    Path("tests/test_changed.py").write_text("else")
    assert (changed_lines(file, "HEAD"), changed_lines(new, "HEAD")) == ({2}, None)
    found = [Path(path).stem.removeprefix("test_") for path in likeliest_files(file, "HEAD")]
    assert found == ["till", "similar", "changed", "mirrored", "another"]


TILL = """\
import time

PRICES = {}
PRICES["tea"] = 2


def is_open():
    return True


def wait():
    while True:
        time.sleep(0.01)
        break


def in_child():
    return True


def unused():
    return True
"""

TESTS = """\
import subprocess, sys
from shop import till

ran = []


def test_first():
    ran.append(True)


def test_needs_the_first():
    till.is_open()
    assert ran


def test_always_fails():
    assert not till.is_open()


def test_prices():
    assert till.PRICES


def test_wait():
    till.is_open()
    till.wait()


def test_child():
    subprocess.run([sys.executable, "-c", "from shop import till; assert till.in_child()"], check=True)
"""


@pytest.mark.nightly
def test_verdicts_on_a_small_project(tmp_path):
    files = {
        "shop/till.py": TILL,
        "tests/test_till.py": TESTS,
        "tests/sim/smoke/test_digests.py": "from shop import till\ndef test_pinned(): assert till.is_open()",
        "pytest.ini": "",
    }
    make_project(tmp_path, files)
    done = subprocess.run(
        [sys.executable, "-P", "-m", "tests.mutation.generated", "shop/till.py", "--tests", "tests"],
        cwd=tmp_path,
        env=environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
    )
    verdicts = re.findall(r"^([a-z ]+): shop/till.py:(\d+): .*(?:\n +tests/\S+::(.*))?", done.stdout, re.M)
    assert verdicts == [
        ("caught", "4", "test_prices failed"),
        ("survived", "8", ""),
        ("survived", "12", ""),
        ("survived", "13", ""),
        ("caught", "14", "test_wait hung or crashed"),
        ("caught", "18", "test_child failed"),
        ("never run", "22", ""),
    ], done.stdout + done.stderr
    assert "failed without a mutant: tests/test_till.py::test_always_fails" in done.stdout
    assert "1 in tests/test_till.py" in done.stdout
    assert done.returncode == 1
    assert not subprocess.check_output(["git", "status", "--porcelain", "--ignored"], cwd=tmp_path)
