"""Consistency checks for the repository's files, make targets and package metadata."""

import os
import re
import shutil
import subprocess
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


def test_script_is_executable():
    assert os.access(PROJECT / ".ci/run", os.X_OK)


def test_license_file_matches_the_metadata():
    assert setup_cfg()["metadata"]["license_expression"] == "Apache-2.0"
    assert "Apache License\n                           Version 2.0" in read("LICENSE")


# The Makefile


@needs_make
def test_make_without_a_target_explains_every_target():
    makefile = read("Makefile").replace("\\\n", " ")  # join continuation lines
    targets = " ".join(re.findall(r"^([a-z][\w -]*):(?!=)", makefile, flags=re.MULTILINE)).split()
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


@pytest.mark.promise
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
