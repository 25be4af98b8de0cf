"""The make targets delete only what they created. Each test works on a temporary copy of the tools."""

import os
import shutil
import subprocess
import sys
import venv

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


def test_uv_finds_its_own_lock_free(checkout):
    (uv := checkout / "uv").write_text(
        f"#!{sys.executable}\nimport fcntl\nfcntl.flock(open('env/.lock', 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)\n"
    )
    uv.chmod(0o755)
    done = run(checkout, "make", "env", "VENV=env", INSTALL_WITH_UV=str(uv))
    assert done.returncode == 0, done.stderr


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
        ("test-lowest", "LOWEST_VENV", "theirs/broken"),
        ("integrations", "INTEGRATIONS_VENV", "theirs"),
    ],
)
def test_directory_with_other_files_is_refused_and_unchanged(checkout, target, variable, value):
    write(checkout / "theirs/broken", "pyvenv.cfg", ".lock", ".runs", "lib/module.py")
    before = contents(checkout)
    assert "neither empty nor" in run(checkout, "make", target, **{variable: value}).stderr
    assert contents(checkout) == before


@pytest.mark.parametrize("is_marked", [True, False])
def test_own_environment_is_repaired_and_keeps_other_files(checkout, is_marked):
    tool = checkout / "tools/make_env.py"  # Installing pip would take seconds for each environment.
    before, after = tool.read_text().split('"-m", "venv"')
    tool.write_text(f'{before}"-m", "venv", "--without-pip"{after}')
    home = checkout / "env"
    if is_marked:
        run(checkout, "make", "demo", VENV="env")  # Only the installation fails, because pip is missing.
    else:
        venv.create(home, symlinks=True)
        write(home, ".lowest")
    kept = "notes" if is_marked else "lib/notes"
    write(home, kept)
    for link in home.glob("bin/python*"):
        link.unlink()
        link.symlink_to("removed")
    run(checkout, "make", "demo", VENV="env")
    assert run(checkout, home / "bin/python", "-V").returncode == 0
    assert (home / kept).exists()


def test_clean_keeps_other_files(checkout):
    write(checkout, "build/notes", "dist/pyraft_consensus-1.whl.asc", "site/index.html", "other.egg-info/x")
    write(checkout, "env/lib/__pycache__/x.pyc")
    before = contents(checkout)
    write(checkout, "build/lib/pyraft/x.py", "dist/pyraft_consensus-1.whl", "tools/__pycache__/x.pyc")
    assert run(checkout, "make", "clean").returncode == 0
    assert contents(checkout) == before


@pytest.mark.slow
def test_site_is_rebuilt_and_cleaned_without_deleting_other_files(checkout):
    write(checkout, "docs/index.md", "ARCHITECTURE.md", "CHANGELOG.md")
    (checkout / "mkdocs.yml").write_text("site_name: test\nhooks: [tools/site_pages.py]")
    build = [sys.executable, "-m", "mkdocs", "build"]
    assert [run(checkout, *build).returncode for _ in range(2)] == [0, 0]
    write(checkout, "site/CNAME")
    assert run(checkout, *build).returncode == 1
    run(checkout, "make", "clean")
    assert os.listdir(checkout / "site") == ["CNAME"]
