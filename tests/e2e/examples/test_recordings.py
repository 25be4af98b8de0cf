"""The manual's tests with ``check_release`` pass for its releases, and fail for ordinary mistakes."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.support.example_recordings import (
    SEATS,
    SHOP,
    record,
    run_test,
    shop_tests,
    write_first_shop,
    write_seats_before_the_edit,
)
from tests.support.project import PROJECT
from tests.support.reservations import blocks
from tests.support.web_page import FILES

SECOND = SEATS / "release2"
DIVERGES = "this code would diverge"


def edit(file, old, new):
    text = file.read_text()
    assert text.count(old) == 1
    file.write_text(text.replace(old, new))


def copy(folder, tmp_path):
    return shutil.copytree(folder, tmp_path / "copy", ignore=shutil.ignore_patterns("__pycache__", "data"))


def test_pages_show_the_tests_of_the_examples():
    first = blocks("build-a-service", "python")[-2]
    before_edit, *_, after_edit = blocks("release-a-change", "python")
    added = before_edit + after_edit

    assert (SEATS / "test_commands.py").read_text().endswith(first)
    second = first.replace("\n]\n", f"\n]\n{added}")
    assert (SECOND / "test_commands.py").read_text().endswith(second)
    assert (SHOP / "test_commands.py").read_text().endswith(shop_tests()[1])


@pytest.mark.parametrize("folder", [SEATS, SECOND, SHOP], ids=lambda folder: folder.name)
def test_correct_release_passes_with_its_committed_recordings(folder):
    assert run_test(folder, ci="true") == ""


def test_second_releases_keep_the_recording_of_the_first(tmp_path):
    (first,) = (SEATS / "recordings").iterdir()
    assert (SECOND / "recordings" / first.name).read_bytes() == first.read_bytes()

    write_first_shop(tmp_path)
    (tmp_path / "recordings").mkdir()
    failures = []
    for recording in (SHOP / "recordings").iterdir():
        shutil.copy(recording, tmp_path / "recordings" / "only.jsonl")
        failures.append(run_test(tmp_path, ci="true"))
    assert sorted(map(bool, failures)) == [False, True]


def test_tutorial_records_the_new_limit_with_the_first_release(tmp_path):
    write_seats_before_the_edit(tmp_path)
    (tmp_path / "recordings").mkdir()
    for recording in (SECOND / "recordings").iterdir():
        if b"refund" not in recording.read_bytes().partition(b'{"data"')[0]:
            shutil.copy(recording, tmp_path / "recordings")

    assert run_test(tmp_path, ci="true") == ""


def test_samples_find_their_recordings_from_any_directory(tmp_path):
    assert run_test(SHOP, ci="true", cwd=tmp_path) == ""

    files = [*PROJECT.glob("docs/**/*.md"), *PROJECT.glob("examples/**/test_*.py")]
    calls = [
        call for file in files for call in re.findall(r"(?m)^ +check_release\(.*", file.read_text("utf-8"))
    ]
    assert calls and [call for call in calls if "Path(__file__).parent" not in call] == []


class Repository:
    """A Git repository whose tag ``v1`` has the first shop, and whose checkout has a discount without a version."""

    def __init__(self, home, source, tests):
        self.root, self.scratch = home / "my shop", home / "tmp"
        self.source, self.tests = self.root / source, self.root / tests
        self.test = f"{tests}/test_commands.py".removeprefix("./")
        for folder in self.source, self.tests, self.scratch:
            folder.mkdir(parents=True, exist_ok=True)
        self.variables = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(home),
            "TMPDIR": str(self.scratch),
            "PYTHONPATH": str(self.source),  # The edited code can be imported, as if it were installed.
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        }
        # Maintenance in the background would change Git's files while a test compares them.
        (home / ".gitconfig").write_text(
            "[user]\nname=Ann\nemail=ann@example.org\n[maintenance]\nauto=false\n"
        )
        shutil.copy(SHOP.parent / "record-deployed", home)
        shutil.copy(SHOP / "release1.py", self.source)
        (self.root / self.test).write_text(shop_tests()[0].replace("(0, 1, 12)", "(0, 1)"))
        assert self.check().startswith("recorded ")
        self.git("init")
        self.git("add", ".")
        self.git("commit", "-m", "Release")
        self.git("tag", "v1")
        edit(self.source / "release1.py", "units * self.price", "units * self.price - (units >= 10)")
        edit(self.root / self.test, "(0, 1)", "(0, 1, 10)")

    def git(self, *arguments):
        command = ["git", *arguments]
        return subprocess.run(
            command, cwd=self.root, env=self.variables, capture_output=True, check=True
        ).stdout

    def check(self):
        with patch.object(sys, "path", [str(self.source), *sys.path]):
            return run_test(self.tests)

    def files(self):
        """Return every file of the checkout, including Git's own, with its contents."""
        return {path: path.read_bytes() for path in self.root.rglob("*") if path.is_file()}

    def record_deployed(self, commit):
        command = ["sh", "../record-deployed", commit, self.test]
        done = subprocess.run(command, cwd=self.root, env=self.variables, capture_output=True, text=True)
        assert list(self.scratch.iterdir()) == []
        return done


needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


@pytest.mark.nightly
@needs_git
def test_late_recording_replaces_that_of_a_committed_edit(tmp_path):
    repository = Repository(tmp_path, source=".", tests=".")
    assert "with the deployed code" in repository.check()
    assert repository.check() == ""  # The edited code has recorded its own discount.
    repository.git("add", ".")
    repository.git("commit", "-m", "Add a discount")

    assert repository.record_deployed("v1").returncode == 0

    assert DIVERGES in repository.check()


@pytest.mark.nightly
@needs_git
def test_late_recording_can_be_repeated_and_keeps_uncommitted_edits(tmp_path):
    repository = Repository(tmp_path, source="src", tests="tests")
    repository.git("add", "src")
    (repository.root / "notes.txt").write_text("untracked")
    before = repository.files()

    for _ in range(2):
        done = repository.record_deployed("v1")
        assert done.returncode == 0 and "recorded 3 commands" in done.stdout, done.stdout + done.stderr
        after = repository.files()
        assert before.items() < after.items()
        assert {path.parent for path in after.keys() - before.keys()} == {repository.tests / "recordings"}

    failure = repository.check()
    assert DIVERGES in failure and "place(10)" in failure
    shutil.copy(SHOP / "release1.py", repository.source)
    assert repository.check() == ""


@pytest.mark.nightly
@needs_git
def test_late_recording_fails_and_changes_nothing_without_the_commit_or_with_newer_calls(tmp_path):
    repository = Repository(tmp_path, source=".", tests="tests")
    shutil.copy(SHOP / "release2.py", repository.source)
    (repository.root / repository.test).write_text(shop_tests()[1])
    before = repository.files()

    unknown, too_new = repository.record_deployed("v2"), repository.record_deployed("v1")

    assert unknown.returncode != 0 and unknown.stdout == ""
    assert too_new.returncode != 0 and "No module named 'release2'" in too_new.stdout
    assert repository.files() == before


FORGOTTEN_GATES = {
    "refusal": ("Refusal.TAKEN", "Refusal.NOT_BOUGHT"),
    "limit": ("if self.version >= 2:", "if True:"),
    "command": ("since(2)\n    def", "since(1)\n    def"),
    "parameter": (", note=2)\n    def", ")\n    def"),
    "type": ("@dispatch.since(2)\n@", "@"),
    "field": ("@dispatch.since(1, note=2)\n@", "@"),
    "member": ("@dispatch.since(1, NOT_BOUGHT=2)\n", ""),
    "attribute": ("Refund] = []", "Refund] = [Refund(0, '', '')]"),
    "filled field": ("note=note", "note=note or 'none'"),
}


@pytest.mark.parametrize("gate", FORGOTTEN_GATES)
def test_first_recording_finds_a_forgotten_gate(tmp_path, gate):
    project = copy(SEATS, tmp_path)
    shutil.copy(SECOND / "seats.py", project)
    edit(project / "seats.py", *FORGOTTEN_GATES[gate])

    assert DIVERGES in run_test(project, ci="true")


@pytest.mark.parametrize(
    ("folder", "name", "old", "new"),
    [
        (SEATS, "seats.py", " or record.is_overdue(time_of(log))", ""),
        (SEATS, "seats.py", "self.until <= now", "self.until < now"),
        (SECOND, "seats.py", "600", "601"),
        (SECOND, "seats.py", "note: str | None = None)", "note: str | None = '')"),
        (SHOP, "release1.py", "2.50", "2.75"),
        (SHOP, "release1.py", "units < 1", "units < 0"),
    ],
    ids=["purchase", "expiry", "longest hold", "default", "price", "fewest units"],
)
def test_recordings_find_an_edited_rule(tmp_path, folder, name, old, new):
    project = copy(folder, tmp_path)
    edit(project / name, old, new)

    assert DIVERGES in run_test(project, ci="true")


def test_recording_finds_a_new_field_in_a_model_that_a_command_serializes(tmp_path):
    write_first_shop(tmp_path)
    code = tmp_path / "release1.py"
    edit(code, "total TEXT)", "total TEXT, receipt TEXT)")
    store = (
        'self.db.execute("UPDATE orders SET receipt = ? WHERE id = ?", (repr(Order(id, units, total)), id))'
    )
    edit(code, "return Order(id, units, total)", f"{store}\n        return id")
    record(tmp_path)
    assert run_test(tmp_path, ci="true") == ""

    edit(code, "    total: Decimal\n", "    total: Decimal\n    note: str | None = None\n")
    failure = run_test(tmp_path, ci="true")
    assert DIVERGES in failure and "another state" in failure


def test_guides_test_finds_an_edited_late_fee_in_the_class_for_web_sites(tmp_path):
    code, test = tmp_path / "seats.py", tmp_path / "test_commands.py"
    code.write_text(FILES["seats"])
    test.write_text(shop_tests()[0])
    edit(test, "from release1 import Shop", "from seats import Seats as Shop")
    edit(
        test,
        "Shop.place, units) for units in (0, 1, 12)",
        'each, "a1", "ann") for each in (Shop.hold, Shop.refund)',
    )
    record(tmp_path)
    assert run_test(tmp_path, ci="true") == ""

    edit(code, "2.50", "5.00")
    assert DIVERGES in run_test(tmp_path, ci="true")
