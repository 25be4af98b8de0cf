"""Scripts call ``get``, ``put`` and ``status`` in loops, so these commands load only what they use."""

import pytest

from tests.support.http_clusters import running, send_http
from tests.support.project import run_python

pytestmark = pytest.mark.quick

NEVER = {
    *("asyncio", "logging", "shutil", "ssl", "tempfile", "traceback"),
    *("pyraft.client.client", "pyraft.fsm", "pyraft.store.domain", "pyraft.transport"),
}
ONLY_FOR_WRITES = {"inspect", "msgpack", "pyraft.config", "pyraft.store"}

PROGRAM = """
import gc, sys
before, sys.argv[1:] = set(sys.modules), {arguments!r}
from pyraft.cli import main
assert main() == 0
assert gc.isenabled() and gc.get_freeze_count()
print("\\n", *sys.modules.keys() - before)
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), 1) as (server,):
        assert send_http(server, "PUT", "/v1/keys/key", b"value").status == 204
        yield server


@pytest.mark.parametrize("command", ["get key", "put key value", "status"])
def test_a_frequent_command_loads_no_slow_module(server, command):
    output = run_python(PROGRAM.format(arguments=[*command.split(), "--servers", server.clients]))

    loaded = set(output.splitlines()[-1].split())
    assert "pyraft.cli.cluster" in loaded
    assert not loaded & (NEVER if command.startswith("put") else NEVER | ONLY_FOR_WRITES)
