"""Consistency checks for the repository's files, make targets and package metadata."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from configparser import ConfigParser
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.project import PROJECT

# The patterns are assembled from parts so that this file does not match them.
FORBIDDEN = {
    "a machine-specific path": r"(?<![\w.~-])/(?:work|root|home)/\w",
    "the host of a package registry": "|".join(
        rf"\b{host}\.{top}\b"
        for host, top in [
            ("pypi", "org"),
            ("pythonhosted", "org"),
            ("npmjs", "(?:org|com)"),
            ("crates", "io"),
            (r"(?:proxy|sum)\.golang", "org"),
            ("rubygems", "org"),
            ("anaconda", "org"),
        ]
    ),
}

needs_make = pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")


@pytest.mark.parametrize("name", [".ci/run", "tools/make_env.sh"])
def test_script_is_executable(name):
    assert os.access(PROJECT / name, os.X_OK)


def test_license_file_matches_the_metadata():
    assert setup_cfg()["metadata"]["license_expression"] == "Apache-2.0"
    assert "Apache License\n                           Version 2.0" in read("LICENSE")


# The Makefile


@needs_make
def test_make_without_a_target_explains_every_target():
    makefile = read("Makefile").replace("\\\n", " ")  # join continuation lines
    targets = re.findall(r"^([a-z][\w-]*):(?!=)", makefile, flags=re.MULTILINE)
    (phony,) = re.findall(r"^\.PHONY: (.*)$", makefile, flags=re.MULTILINE)

    explained = re.findall(r"^ *make ([\w-]+)", make(), flags=re.MULTILINE)

    assert sorted(explained) == sorted(set(targets) - {"help"})
    assert sorted(phony.split()) == sorted(targets)


def make(*arguments: str) -> str:
    # Do not inherit flags from an enclosing make.
    environment = {
        name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "MAKELEVEL", "MFLAGS")
    }
    done = subprocess.run(
        ["make", *arguments], cwd=PROJECT, env=environment, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_broken_python_is_skipped(tmp_path):
    shim = program(tmp_path / "shims" / "python3.13", "echo 'python3.13: not installed' >&2; exit 127")
    works = program(tmp_path / "bin" / "python3.13", 'test "$1" = -c || echo "$0 $*"')

    made = make_env(tmp_path / "new", path=[shim.parent, works.parent])

    assert made.stdout.strip() == f"{works} {PROJECT / 'tools/make_env.py'} {tmp_path / 'new'}"


def test_newest_supported_python_is_preferred_except_for_the_lowest_dependency_versions(tmp_path):
    versions = re.findall(r"Python :: (3\.\d+)", setup_cfg()["metadata"]["classifiers"])
    versions.append("3.42")  # A release that does not exist yet.
    pythons = [program(tmp_path / v / f"python{v}", 'test "$1" = -c || echo "$0 $*"') for v in versions]
    path = [python.parent for python in pythons]

    assert make_env(tmp_path / "new", path=path).stdout.startswith(f"{pythons[-1]} ")
    assert make_env(tmp_path / "new", "", "lowest", path=path[::-1]).stdout.startswith(f"{pythons[0]} ")


def test_missing_python_error_says_what_to_do(tmp_path):
    shim = program(tmp_path / "shims" / "python3", "exit 127")

    made = make_env(tmp_path / "new", path=[shim.parent])
    named = make_env(tmp_path / "new", str(shim), path=[shim.parent])

    assert made.returncode == named.returncode == 1
    assert "make PYTHON=" in made.stderr
    assert str(shim) in named.stderr
    assert not (tmp_path / "new").exists()


@pytest.fixture
def with_pip(monkeypatch):
    """Ignore the caller's choice of uv, which rejects a fake Python."""
    monkeypatch.delenv("INSTALL_WITH_UV", raising=False)


@pytest.mark.usefixtures("with_pip")
def test_demo_installs_runtime_dependencies_and_default_installs_dev_extra(tmp_path):
    """Uses a fake Python that only records the pip commands."""
    script = 'case "$*" in *"pip install"*) echo "$*" >>"${0%/*}/../asked"; echo "Collecting this>=1";; esac'
    program(tmp_path / "bin" / "python", script)
    tool = [sys.executable, str(PROJECT / "tools" / "make_env.py"), str(tmp_path)]

    first = subprocess.run([*tool, "demo"], capture_output=True, text=True, timeout=60, check=True)
    again = subprocess.run([*tool, "demo"], capture_output=True, text=True, timeout=60, check=True)
    subprocess.run(tool, capture_output=True, timeout=60, check=True)

    demo, rest = (tmp_path / "asked").read_text().splitlines()
    settings = setup_cfg()
    needed = settings["options"]["install_requires"].split()
    needed += settings["options.extras_require"]["server"].split()
    assert demo.split()[-len(needed) :] == needed
    assert rest.endswith(f"-e {PROJECT}[dev]")
    assert "setup:   fetching this>=1" in first.stdout
    assert again.stdout == ""


@pytest.mark.usefixtures("with_pip")
def test_lowest_environment_pins_every_runtime_dependency_to_its_minimum(tmp_path):
    program(tmp_path / "bin" / "python", 'case "$*" in *"pip install"*) echo "$*" >"${0%/*}/../asked";; esac')
    tool = [sys.executable, str(PROJECT / "tools" / "make_env.py"), str(tmp_path), "lowest"]

    subprocess.run(tool, capture_output=True, timeout=60, check=True)

    settings = setup_cfg()
    needed = settings["options"]["install_requires"].split()
    needed += settings["options.extras_require"]["server"].split()
    pinned = {requirement.partition(",")[0].replace(">=", "==") for requirement in needed}
    assert pinned <= set((tmp_path / "asked").read_text().split())


@pytest.mark.usefixtures("with_pip")
def test_failed_setup_shows_pip_output_and_is_retried(tmp_path):
    program(
        tmp_path / "bin" / "python",
        'case "$*" in *"pip install"*) echo "ERROR: no such thing"; exit 1;; esac',
    )
    tool = [sys.executable, str(PROJECT / "tools" / "make_env.py"), str(tmp_path), "demo"]

    for _ in range(2):
        failed = subprocess.run(tool, capture_output=True, text=True, timeout=60)
        assert failed.returncode == 1
        assert "ERROR: no such thing" in failed.stderr


def program(path: Path, script: str) -> Path:
    path.parent.mkdir(parents=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return path


def make_env(*arguments: str | Path, path: list[Path]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["/bin/sh", str(PROJECT / "tools" / "make_env.sh"), *map(str, arguments)],
        env={"PATH": os.pathsep.join(map(str, path))},
        capture_output=True,
        text=True,
        timeout=60,
    )


# Dependencies


def test_minimum_dependency_versions_match_the_generated_code():
    stamps = {
        "protobuf": [stamp(path, r"^# Protobuf Python Version: ([\d.]+)$") for path in generated("*_pb2.py")],
        "grpcio": [
            stamp(path, r"^GRPC_GENERATED_VERSION = '([\d.]+)'$") for path in generated("*_pb2_grpc.py")
        ],
    }
    if not stamps["protobuf"]:
        pytest.skip("nothing is generated yet")

    for package, found in stamps.items():
        for version in found:
            assert Version(floor(package)) >= Version(version), f"{package}: raise it in setup.cfg"


def test_grpcio_tools_is_pinned_to_the_minimum_grpcio_version():
    (pinned,) = re.findall(r"grpcio-tools==([\d.]+)", setup_cfg()["options.extras_require"]["dev"])

    assert floor("grpcio") == pinned


def generated(pattern: str) -> list[Path]:
    return sorted((PROJECT / "pyraft").rglob(pattern))


def stamp(path: Path, pattern: str) -> str:
    (version,) = re.findall(pattern, path.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return version


def floor(package: str) -> str:
    (version,) = re.findall(
        rf"^{package}>=([\d.]+)", setup_cfg()["options"]["install_requires"], flags=re.MULTILINE
    )
    return version


# Text that must not appear in any file


@pytest.mark.parametrize(("what", "pattern"), FORBIDDEN.items(), ids=FORBIDDEN)
def test_no_file_contains_forbidden_text(what, pattern):
    search = re.compile(pattern)
    found = []
    for path in project_files():
        text = path.read_bytes().decode("utf-8", errors="replace")
        for number, line in enumerate(text.splitlines(), start=1):
            if search.search(line):
                found.append(f"{path.relative_to(PROJECT)}:{number}: {line.strip()[:120]}")

    assert found == [], f"{what}:\n" + "\n".join(found)


def test_package_opens_no_sqlite_connection_that_a_tracer_can_wrap():
    connect = re.compile(rb"\b(?:sqlite3|dbapi2)(?:\.| import .*\b)connect\b")
    found = [path for path in (PROJECT / "pyraft").rglob("*.py") if connect.search(path.read_bytes())]

    assert found == [], "use sqlite3.Connection; see pyraft/store/sqlite/__init__.py"


def project_files() -> Iterator[Path]:
    """Yield the files tracked by git or, without git, all files except build artifacts."""
    listed = None
    if (PROJECT / ".git").exists() and shutil.which("git"):
        listed = subprocess.run(
            ["git", "ls-files", "-z"], cwd=PROJECT, capture_output=True, text=True, timeout=60
        )
    if listed is not None and listed.returncode == 0:
        names = [PROJECT / name for name in listed.stdout.split("\0") if name]
        yield from (path for path in names if path.is_file() and not path.is_symlink())
        return
    made = re.compile(r"^(\.git|\.venv.*|\.\w+_cache|\.hypothesis|__pycache__|build|dist|.*\.egg-info)$")
    for folder, folders, files in os.walk(PROJECT):
        folders[:] = [name for name in folders if not made.match(name)]
        yield from (Path(folder, name) for name in files if not name.endswith(".pyc"))


def setup_cfg() -> ConfigParser:
    parser = ConfigParser()
    parser.read(PROJECT / "setup.cfg", encoding="utf-8")
    return parser


def read(name: str) -> str:
    return (PROJECT / name).read_text(encoding="utf-8")
