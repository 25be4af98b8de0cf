"""Check that the power-loss test injects its faults and can fail. Use ``make power-loss`` for the test itself."""

import errno
import subprocess
import sys
from random import Random

import pytest

from tests.e2e.power_loss import recorder
from tests.e2e.power_loss.__main__ import main
from tests.e2e.power_loss.disk import PAGE, Disk, Loss, read_tree
from tests.e2e.power_loss.history import History, ViolationError, payload, row
from tests.support.project import PROJECT

MISSING = recorder.missing_requirement()
needs_recorder = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))

APPEND_TWO_PAGES = """
import errno, os, sys
from pathlib import Path
from tests.e2e.power_loss import recorder

home, countdown, how = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
fault = recorder.Fault(countdown, errno.EIO, False, b"/f")
recorder.start(home / "disk", home / "trace", fault)
fd = os.open(home / "disk/f", os.O_WRONLY | os.O_APPEND | (os.O_DSYNC if how == "O_DSYNC" else 0))
for _ in range(2):
    try:
        os.write(fd, b"x" * 4096)
        if how != "O_DSYNC":
            getattr(os, how)(fd)
    except OSError as error:
        print(error.errno)
"""


@needs_recorder
@pytest.mark.slow
@pytest.mark.parametrize("how", ["fsync", "fdatasync", "O_DSYNC"])
def test_a_sync_fails_once_and_not_even_the_next_process_stores_its_page(how, tmp_path):
    environment, disk = recorder.build(tmp_path), Disk({"f": b""})
    (tmp_path / "disk").mkdir()
    (tmp_path / "disk/f").touch()

    for countdown, errors in [("1", f"{errno.EIO}\n"), ("0", "")]:
        command = [sys.executable, "-c", APPEND_TWO_PAGES, tmp_path, countdown, how]
        assert subprocess.check_output(command, env=environment, cwd=PROJECT, text=True) == errors
    for record in recorder.read(tmp_path / "trace"):
        disk.play(record)

    assert disk.visible() == read_tree(tmp_path / "disk") == {"f": b"x" * 4 * PAGE}
    for survival in (0, 1):
        assert disk.cut(Loss(survival), Random(0)) == {"f": bytes(PAGE) + b"x" * 3 * PAGE}


@needs_recorder
@pytest.mark.nightly
@pytest.mark.timeout(300)  # Takes a few seconds on an idle machine.
@pytest.mark.parametrize("subject", ["store", "plain"])
def test_lost_writes_are_reported_if_the_disks_ignore_syncs(subject, tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(PROJECT)

    assert main([subject, "--ignore-syncs", "--cuts=1", "--members=1", "--seed=1", f"--keep={tmp_path}"]) == 1

    assert "lost acknowledged writes" in capfd.readouterr().out
    assert list(tmp_path.glob("*/after-cut/n1/data"))


@pytest.mark.parametrize(
    ("problem", "items"),
    [
        ("lost", [payload(1)]),
        ("duplicated", [payload(1), payload(2), payload(3), payload(3)]),
        ("reordered", [payload(2), payload(1)]),
        ("corrupted", [payload(1), payload(2)[:-1]]),
        ("corrupted", [payload(1), payload(2), payload(4)]),
    ],
    ids=["lost", "duplicated", "reordered", "truncated", "never sent"],
)
def test_a_wrong_state_is_a_violation(problem, items):
    with pytest.raises(ViolationError, match=problem):
        History(3, {1: 0, 2: 1}).check("n1", [row(*item) for item in enumerate(items)])


@pytest.mark.parametrize("numbers", [[1], [1, 2]])
def test_an_unacknowledged_write_may_or_may_not_survive(numbers):
    History(2, {1: 1}).check("n1", [row(number, payload(number)) for number in numbers])


def test_the_run_is_skipped_with_the_reason_if_there_is_no_compiler(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))

    assert main([]) == 0
    assert "skipped, because the recorder needs" in capsys.readouterr().out
