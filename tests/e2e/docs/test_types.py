"""Type-check the documentation's code and the examples, which users copy into type-checked projects."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.doc_pages import FRAGMENTS, PROGRAMS
from tests.support.project import PROJECT
from tests.support.web_page import FILES

# Fragments use names from the surrounding text, and may import packages that are not installed.
PARTIAL = '# mypy: disable-error-code="name-defined, import-not-found, import-untyped"\n'
DECLARING = "from dataclasses import dataclass\nfrom enum import Enum\n"
# `make types` checks these, whose modules have the same names as those of other examples.
CHECKED = {
    path for name in ("workers", "shards", "ledger") for path in PROJECT.glob(f"examples/{name}/**/*.py")
}
EXAMPLES = sorted({*PROJECT.glob("examples/**/*.py")} - CHECKED)


def check(*files):
    """Run mypy on ``files`` without a config file, including unannotated functions, and return its output."""
    folders = {str(path.parent) for path in files}
    options = ["--config-file=", "--check-untyped-defs", "--follow-imports=silent", "--scripts-are-modules"]
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "mypy",
            *options,
            f"--cache-dir={PROJECT / '.mypy_cache' / 'docs'}",
            *map(str, files),
        ],
        env={**os.environ, "MYPYPATH": os.pathsep.join([str(PROJECT), *sorted(folders)])},
        capture_output=True,
        text=True,
    )
    return done.stdout + done.stderr


@pytest.mark.nightly
def test_code_blocks_and_examples_pass_mypy(tmp_path):
    files = []
    for block, program in PROGRAMS:
        files.append(tmp_path / f"{module_name(block.place)}.py")
        files[-1].write_text(program)
    for block in (block for block in FRAGMENTS if "add-a-class-to-a-web-site" not in block.place):
        files.append(tmp_path / f"{module_name(block.place)}.py")
        # mypy rejects the argument ``version`` in a class statement whose base is undefined.
        code = re.sub(
            r"(?m)^class .*version=\d+.*\):", r"\g<0>  # type: ignore[call-arg, unused-ignore]", block.code
        )
        files[-1].write_text(PARTIAL + (DECLARING if "@dispatch.since" in code else "") + code)

    files += EXAMPLES
    # The second release of the tutorial reuses the names of its modules.
    page = "docs_tutorial_release_a_change"
    second = [path for path in files if path.parent.name == "release2" or path.name.startswith(page)]
    # So do the shop's test and the page that runs a member.
    shop_test = PROJECT / "examples/shop/test_commands.py"
    core = sorted(
        path for path in files if path.name.startswith(("docs_how_to_run_a_member", "examples_proto"))
    )
    (own := tmp_path / "core").mkdir()
    for path, name in zip(core, ["member", "locks"], strict=True):
        shutil.copy(path, own / f"{name}.py")
    (site := tmp_path / "site").mkdir()  # So does the page for web sites, whose files import each other.
    for name, code in FILES.items():
        (site / f"{name}.py").write_text(code)
    (site / "celery.pyi").write_text(
        "from typing import Any\nshared_task: Any\n"
    )  # Celery has no annotations.
    for output in (
        check(*(path for path in files if path not in [*second, *core, shop_test])),
        check(shop_test),
        check(*own.iterdir()),
        check(*second),
        check(*site.iterdir()),
    ):
        assert output.startswith("Success: "), output


def module_name(place):
    return "".join(letter if letter.isalnum() else "_" for letter in place)


def test_typos_and_type_errors_are_detected(tmp_path):
    program = tmp_path / "slip.py"
    program.write_text(
        "from pyraft import Log, Rafd\nfrom pyraft.transport import TcpTransprot\nLog(1, 1).data + 1\n"
    )

    found = check(program)

    assert 'has no attribute "Rafd"' in found
    assert 'has no attribute "TcpTransprot"' in found
    assert "Unsupported operand types" in found
