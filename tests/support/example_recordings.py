"""The examples' tests with ``check_release``. Run this module to replace their recordings."""

import os
import runpy
import shutil
import sys
import tempfile
from contextlib import chdir
from itertools import pairwise
from pathlib import Path
from unittest.mock import patch

from tests.support.markdown import blocks_of
from tests.support.project import PROJECT
from tests.support.reservations import blocks

SEATS, SHOP = PROJECT / "examples" / "reservations", PROJECT / "examples" / "shop"
MODULES = ("seats", "release1", "release2")


def guide_blocks(containing):
    pages = (PROJECT / "docs" / "how-to" / name for name in ("change-an-fsm.md", "change-a-class.md"))
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    return [block.code for block in blocks_of(text, "guide") if containing in block.code]


def shop_tests():
    """Return the release guide's tests of the shop's first and second release."""
    return guide_blocks("check_release(")


def run_test(folder, ci="", cwd=None):
    """Run the release test with the code in ``folder``, and return its failure, or an empty string."""
    with (
        chdir(cwd or folder),
        patch.dict(os.environ, CI=ci),
        patch.multiple(sys, path=[str(folder), *sys.path], dont_write_bytecode=True),
    ):
        others = {name: sys.modules.pop(name) for name in MODULES if name in sys.modules}
        try:
            runpy.run_path(str(folder / "test_commands.py"))["test_old_commands_keep_their_effect"]()
        except AssertionError as error:
            return str(error)
        finally:
            for name in MODULES:
                sys.modules.pop(name, None)
            sys.modules.update(others)
    return ""


def record(folder):
    failure = run_test(folder)
    assert failure.startswith("recorded "), failure


def write_first_shop(folder):
    shutil.copy(SHOP / "release1.py", folder)
    (folder / "test_commands.py").write_text(shop_tests()[0])


def write_seats_before_the_edit(folder):
    """Write the first release, with the calls that the tutorial records before it edits that code."""
    shutil.copy(SEATS / "seats.py", folder)
    added = blocks("release-a-change", "python")[0]
    (folder / "test_commands.py").write_text((SEATS / "test_commands.py").read_text() + added)


def record_in_turn(*folders):
    """Record each release on top of the recordings of the one before it."""
    for folder in folders:
        shutil.rmtree(folder / "recordings", ignore_errors=True)
    record(folders[0])
    for earlier, later in pairwise(folders):
        shutil.copytree(earlier / "recordings", later / "recordings")
        record(later)


def main():
    with tempfile.TemporaryDirectory() as seats, tempfile.TemporaryDirectory() as shop:
        write_seats_before_the_edit(Path(seats))
        record_in_turn(SEATS, Path(seats), SEATS / "release2")
        write_first_shop(Path(shop))
        record_in_turn(Path(shop), SHOP)


if __name__ == "__main__":
    main()
