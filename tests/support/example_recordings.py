"""The examples' tests with ``check_release``. Run this module to replace their recordings."""

import os
import runpy
import shutil
import sys
import tempfile
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

from tests.support.markdown import blocks_of
from tests.support.project import PROJECT

SEATS, SHOP = PROJECT / "examples" / "reservations", PROJECT / "examples" / "shop"
MODULES = ("seats", "release1", "release2")


def shop_tests():
    """Return the release guide's tests of the shop's first and second release."""
    text = (PROJECT / "docs" / "how-to" / "deploy-a-new-release.md").read_text(encoding="utf-8")
    return [block.code for block in blocks_of(text, "guide") if "check_release(" in block.code]


def run_test(folder, ci=""):
    """Run the release test with the code in ``folder``, and return its failure, or an empty string."""
    with (
        chdir(folder),
        patch.dict(os.environ, CI=ci),
        patch.multiple(sys, path=[str(folder), *sys.path], dont_write_bytecode=True),
    ):
        others = {name: sys.modules.pop(name) for name in MODULES if name in sys.modules}
        try:
            runpy.run_path("test_commands.py")["test_old_commands_keep_their_effect"]()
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


def main():
    with tempfile.TemporaryDirectory() as first_shop:
        write_first_shop(Path(first_shop))
        for first, second in (SEATS, SEATS / "release2"), (Path(first_shop), SHOP):
            for folder in first, second:
                shutil.rmtree(folder / "recordings", ignore_errors=True)
            record(first)
            shutil.copytree(first / "recordings", second / "recordings")
            record(second)


if __name__ == "__main__":
    main()
