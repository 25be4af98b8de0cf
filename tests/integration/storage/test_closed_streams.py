"""Tests for daemons that close their standard streams.

The next files opened reuse descriptors 0 to 2, so they would receive any output written to those streams.
"""

import subprocess
import sys

import pytest

CLOSED = """
import os, sys
from pathlib import Path
from pyraft import Configuration, Log
from pyraft.logstore import LMDBStore
from pyraft.snapshots import FileSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport

def files():
    return {path: path.read_bytes() for path in Path(sys.argv[1]).rglob("*") if path.is_file()}

for number in range(3):
    os.close(number)
"""

LOG = """
store = LMDBStore(sys.argv[1])
store.store_logs([Log(1, 1, data=b"first")])
"""

SNAPSHOTS = """
store = FileSnapshotStore(sys.argv[1])
sink = store.create(1, 1, 1, Configuration(), 0, InmemTransport(InmemNetwork(), "n1"))
sink.write(b"state")
"""

ERRORS = """
before = files()
assert before
for number in range(3):
    os.write(number, b"an error of the system")
os._exit(0 if files() == before else 3)
"""


@pytest.mark.parametrize("opened", [LOG, SNAPSHOTS], ids=["log", "snapshots"])
def test_writes_to_standard_descriptors_do_not_corrupt_data_files(opened, tmp_path):
    program = CLOSED + opened + ERRORS

    assert subprocess.run([sys.executable, "-c", program, tmp_path], check=False, timeout=100).returncode == 0
