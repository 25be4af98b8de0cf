"""The files that a release changes agree with ``__version__``, and only a release can be published."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from pyraft import __version__
from tests.support.project import PROJECT

HEADINGS = re.findall(r"^## (.*)", (PROJECT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)


def test_the_changelog_says_unreleased_exactly_for_a_development_version():
    release, is_development, _ = __version__.partition(".dev")

    assert HEADINGS[0] == (f"[{release}] - unreleased" if is_development else f"[{release}]")


@pytest.mark.parametrize("heading", HEADINGS[1:])
def test_the_changelog_names_the_commit_of_an_earlier_release(heading):
    """Otherwise the tests in tests/released/ would leave that release out."""
    assert re.fullmatch(r"\[[\d.]+\] - `[0-9a-f]+`", heading)


def test_the_deployment_examples_name_one_image_without_a_version():
    text = "".join(path.read_text(encoding="utf-8") for path in (PROJECT / "examples/deploy").iterdir())

    assert set(re.findall(r"(?<= )pyraft:\S+", text)) == {"pyraft:local"}


@pytest.mark.parametrize(
    ("version", "tag", "error"),
    [
        ("1.10.0", "v1.10.0", ""),
        ("1.10.0", "v1.10.1", "the tag must be v1.10.0"),
        ("1.10.0", "v1.10.0-dirty", "the tag must be v1.10.0"),
        ("1.10.0.dev0", "v1.10.0", "a release needs the form X.Y.Z"),
        ("1.10.0.dev0", "v1.10.0.dev0", "a release needs the form X.Y.Z"),
    ],
)
def test_a_tag_must_name_the_version_of_a_release(tmp_path, version, tag, error):
    (tmp_path / "pyraft.py").write_text(f"__version__ = {version!r}")

    done = subprocess.run(
        [sys.executable, PROJECT / "tools/check_tag.py", tag],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
    )

    assert done.returncode == (1 if error else 0)
    assert error in done.stderr
