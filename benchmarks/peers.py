"""Build and install the libraries that pyraft is compared with, under benchmarks/results/."""

import hashlib
import json
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

HERE = Path(__file__).parent
HOME = HERE / "results" / "peers"
PYSYNCOBJ_VERSION = "0.3.17"


class MissingPeerError(Exception):
    """A library could not be built or installed."""


def go_binary() -> Path:
    """Return the path of the hashicorp/raft server binary, which may not exist yet."""
    return _binary_path("hashicorp", "go")


def etcd_binary() -> Path:
    """Return the path of the binary that contains etcd and the load generator, which may not exist yet."""
    return _binary_path("etcd", "go_stores")


@cache
def _binary_path(name: str, folder: str) -> Path:
    """Return a binary path that includes a digest of the Go sources, so that a change causes a rebuild."""
    digest = hashlib.sha256()
    home = HERE / folder
    for source in sorted([*home.glob("*.go"), home / "go.mod", home / "go.sum"]):
        digest.update(source.read_bytes())
    return HOME / f"{name}-{digest.hexdigest()[:12]}"


def slow_sync_library() -> Path:
    """Return the path of the compiled slow_sync.c, which may not exist yet."""
    digest = hashlib.sha256((HERE / "slow_sync.c").read_bytes())
    return HOME / f"slow-sync-{digest.hexdigest()[:12]}.so"


def pysyncobj_python() -> Path:
    """Return the interpreter of PySyncObj's virtual environment, which may not exist yet."""
    return HOME / f"pysyncobj-{PYSYNCOBJ_VERSION}" / "bin" / "python"


def is_available(library: str) -> bool:
    """Return whether ``library`` has been built or installed."""
    if library == "hashicorp":
        return go_binary().is_file()
    if library == "etcd":
        return etcd_binary().is_file()
    if library == "slow-sync":
        return slow_sync_library().is_file()
    return library != "pysyncobj" or pysyncobj_python().is_file()


def provide(library: str) -> None:
    """Build or install ``library`` if necessary.

    Raises:
        MissingPeerError: If the build or the installation fails.
    """
    if is_available(library):
        return
    HOME.mkdir(parents=True, exist_ok=True)
    if library == "hashicorp":
        _build_go(go_binary(), "go")
    elif library == "etcd":
        _build_go(etcd_binary(), "go_stores")
    elif library == "slow-sync":
        _build_slow_sync()
    else:
        _install_pysyncobj()


def versions(library: str) -> dict[str, str]:
    """Return the versions of ``library`` and of its main dependencies."""
    if library == "hashicorp":
        done = subprocess.run([str(go_binary()), "versions"], capture_output=True, text=True, check=True)
        found: dict[str, str] = json.loads(done.stdout)["ok"]
        kept = ("go", "/raft", "/raft-boltdb/v2", "/raft-wal", "/raft-grpc-transport", "/bbolt", "/grpc")
        return {name: value for name, value in found.items() if name.endswith(kept)}
    if library == "etcd":
        done = subprocess.run([str(etcd_binary()), "versions"], capture_output=True, text=True, check=True)
        return dict(json.loads(done.stdout))
    return {"pysyncobj": PYSYNCOBJ_VERSION} if library == "pysyncobj" else {}


def _build_go(binary: Path, folder: str) -> None:
    go = shutil.which("go")
    if go is None:
        raise MissingPeerError(
            "go was not found: install Go 1.27 or newer, or exclude the Go subjects with --subjects"
        )
    print("building the Go peer; the first time takes a minute or two", flush=True)
    temporary = binary.with_suffix(".new")
    _run([go, "build", "-o", str(temporary), "."], HERE / folder, "failed to build the Go peer")
    temporary.replace(binary)


def can_delay_syncs() -> bool:
    return sys.platform == "linux" and shutil.which("cc") is not None


def _build_slow_sync() -> None:
    temporary = slow_sync_library().with_suffix(".new")
    command = ["cc", "-O2", "-shared", "-fPIC", "-o", str(temporary), "slow_sync.c", "-ldl"]
    _run(command, HERE, "failed to build slow_sync.c")
    temporary.replace(slow_sync_library())


def _install_pysyncobj() -> None:
    print("installing PySyncObj into a separate virtual environment", flush=True)
    home = pysyncobj_python().parent.parent
    temporary = home.with_name(home.name + ".new")
    shutil.rmtree(temporary, ignore_errors=True)
    wanted = f"pysyncobj=={PYSYNCOBJ_VERSION}"
    _run(
        [sys.executable, "-m", "venv", str(temporary)],
        HERE,
        "failed to create a virtual environment for PySyncObj",
    )
    python = str(temporary / "bin" / "python")
    _run([python, "-m", "pip", "install", "--quiet", wanted], HERE, "failed to install PySyncObj")
    temporary.rename(home)


def _run(command: list[str], folder: Path, failure: str) -> None:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=900)
    if done.returncode != 0:
        raise MissingPeerError(f"{failure}:\n{done.stderr[-2000:]}")
