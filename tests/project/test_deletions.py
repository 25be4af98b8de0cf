"""The make targets delete only what they created. Each test works on a temporary copy of the tools."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.project import PROJECT

pytestmark = pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")


@pytest.fixture
def checkout(tmp_path):
    shutil.copytree(PROJECT / "tools", tmp_path / "tools", ignore=shutil.ignore_patterns("__pycache__"))
    for name in "Makefile", "setup.cfg", "pyproject.toml":
        shutil.copy(PROJECT / name, tmp_path)
    return tmp_path


def run(checkout, *command, **variables):
    environ = {"PATH": os.environ["PATH"], "PYTHON": sys.executable, "PIP_NO_INDEX": "1", **variables}
    return subprocess.run(command, cwd=checkout, env=environ, capture_output=True, text=True, timeout=120)


def write(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("text")


def contents(folder):
    return {path: path.is_file() and path.read_bytes() for path in folder.rglob("*")}


@pytest.mark.parametrize(
    ("target", "variable", "value"),
    [
        ("demo", "VENV", "theirs"),
        ("env", "VENV", "."),
        ("env", "VENV", ""),
        ("integrations", "INTEGRATIONS_VENV", "theirs"),
    ],
)
def test_directory_with_other_files_is_refused_and_unchanged(checkout, target, variable, value):
    write(checkout / "theirs/broken", "pyvenv.cfg", ".lock", ".runs", "lib/module.py")
    before = contents(checkout)
    assert "neither empty nor" in run(checkout, "make", target, **{variable: value}).stderr
    assert contents(checkout) == before


def test_an_old_python_is_refused_before_anything_is_created(checkout):
    assert "needs Python 3.15" in run(checkout, "make", "demo", PYTHON="false").stderr
    assert not (checkout / ".venv").exists()


def test_clean_keeps_other_files(checkout):
    write(checkout, "build/notes", "dist/pyraft_consensus-1.whl.asc", "site/index.html", "other.egg-info/x")
    write(checkout, "env/lib/__pycache__/x.pyc")
    before = contents(checkout)
    write(checkout, "build/lib/pyraft/x.py", "dist/pyraft_consensus-1.whl", "tools/__pycache__/x.pyc")
    assert run(checkout, "make", "clean").returncode == 0
    assert contents(checkout) == before


@pytest.mark.nightly
def test_site_is_rebuilt_and_cleaned_without_deleting_other_files(checkout):
    write(checkout, "docs/index.md", "ARCHITECTURE.md", "CHANGELOG.md")
    (checkout / "mkdocs.yml").write_text("site_name: test\nhooks: [tools/site_pages.py]")
    build = [sys.executable, "-m", "mkdocs", "build"]
    assert [run(checkout, *build).returncode for _ in range(2)] == [0, 0]
    write(checkout, "site/CNAME")
    assert run(checkout, *build).returncode == 1
    run(checkout, "make", "clean")
    assert os.listdir(checkout / "site") == ["CNAME"]
