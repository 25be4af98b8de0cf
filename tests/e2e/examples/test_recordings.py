"""The manual's tests with ``check_release`` pass for its releases, and fail for ordinary mistakes."""

import shutil

import pytest

from tests.support.example_recordings import SEATS, SHOP, record, run_test, shop_tests, write_first_shop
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
    first, added = blocks("build-a-service", "python")[-1], blocks("release-a-change", "python")[-1]

    assert (SEATS / "test_commands.py").read_text().endswith(first)
    assert (SECOND / "test_commands.py").read_text().endswith(first.replace("\n]\n", f"\n]\n{added}"))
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


FORGOTTEN_GATES = {
    "refusal": (' if self.version >= 2 else "the seat is taken"', ""),
    "limit": ("if self.version >= 2:", "if True:"),
    "snapshot": (" if self.version >= 2 else HEADER", ""),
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
        (SEATS, "seats.py", 'record["until"] <= now', 'record["until"] < now'),
        (SEATS, "seats.py", 'each["until"] <= now', 'each["until"] < now'),
        (SECOND, "seats.py", "600", "601"),
        (SECOND, "seats.py", '"refunds": self.refunds}', '"refunds": self.refunds, "third": 0}'),
        (SHOP, "release1.py", "2.50", "2.75"),
        (SHOP, "release1.py", "units < 1", "units < 0"),
    ],
    ids=["purchase", "expiry", "longest hold", "third snapshot", "price", "fewest units"],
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
