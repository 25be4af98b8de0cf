"""Every module can be imported on the running Python."""

import subprocess
import sys

import pytest

from tests.support.project import run_python

PROGRAM = """
import importlib, pkgutil, pyraft
for module in pkgutil.walk_packages(pyraft.__path__, "pyraft."):
    try:
        importlib.import_module(module.name)
    except ImportError as error:
        package, _, adapter = module.name.rpartition(".")
        if package != "pyraft.integrations" or adapter not in str(error).lower():
            raise
    print(module.name)
"""


@pytest.mark.promise
def test_every_module_is_imported_without_a_warning():
    """An adapter may lack the package that it adapts."""
    done = subprocess.run([sys.executable, "-W", "error", "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "pyraft.store.domain.exceptions" in done.stdout.split()


BROKEN_IMPORT = """
import importlib, sys, {package}
class Broken:
    def find_spec(name, path, target):
        raise AttributeError("the real cause")
sys.meta_path.insert(0, Broken)
try:
    from {package} import {name}
except AttributeError as error:
    print(error)
"""


@pytest.mark.parametrize(
    "path",
    [
        "Client",
        "client.Client",
        "logstore.LMDBStore",
        "snapshots.FileSnapshotStore",
        "store.SqliteFSM",
        "transport.TcpTransport",
    ],
)
def test_failed_import_on_first_use_shows_its_cause(path):
    package, _, name = f"pyraft.{path}".rpartition(".")

    assert "the real cause" in run_python(BROKEN_IMPORT.format(package=package, name=name))


LAZY_TYPES = """
lazy import models.dotted
lazy import models.last
lazy from models.annotated import Annotated
lazy from models.field import Field
lazy from models.named import Named
lazy from not_installed import Missing
from pyraft import Replicated, command

class Shop(Replicated):
    field: Field

    @command
    def place(self, other: Missing) -> Annotated:
        self.items = Named(), models.dotted.Dotted(), models.last.Last()

print(*(kind.__name__ for kind in Shop.__pyraft_schema__.types.names))
"""


@pytest.mark.parametrize("header", ["", "from __future__ import annotations"])
def test_lazily_imported_types_are_found(tmp_path, header):
    names = {"Annotated", "Dotted", "Field", "Last", "Named"}
    (tmp_path / "models").mkdir()
    for name in names:
        source = f"import dataclasses\n@dataclasses.dataclass\nclass {name}:\n    id: int = 0"
        (tmp_path / "models" / f"{name.lower()}.py").write_text(source)

    found = run_python(f"{header}\nimport sys\nsys.path.append({str(tmp_path)!r}){LAZY_TYPES}")

    assert set(found.split()) == names


ALL_LAZY = """
import sys
sys.set_lazy_imports("all")
import contextlib, pyraft.server, pyraft.transport

transports = {id: pyraft.transport.GrpcTransport("127.0.0.1:0") for id in "ab"}
members = {id: transport.local_address for id, transport in transports.items()}
with contextlib.ExitStack() as stack:
    for id, transport in transports.items():
        settings = dict(id=id, transport=transport, bootstrap=members, clients="127.0.0.1:0")
        server = stack.enter_context(pyraft.server.Server(f"{home}/{id}", **settings))
    with pyraft.Client(server.clients, timeout=30) as client, client.lock("lock"):
        client.put("key", b"1").result()
    server.raft.snapshot().result()
"""


@pytest.mark.slow
def test_cluster_runs_if_all_imports_are_lazy(tmp_path):
    run_python(f"home = {str(tmp_path)!r}{ALL_LAZY}")
