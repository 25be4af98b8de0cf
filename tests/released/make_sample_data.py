"""Record the replay samples of a plain ``FSM``: ``PYTHONPATH=RELEASE python make_sample_data.py ARCHIVE``.

A sample names the class's module and has a checksum of its source, so the archive includes that file.
"""

import importlib
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from pyraft import Config, Raft
from pyraft.transport import InmemNetwork, InmemTransport

SOURCE = """\
import json

from pyraft import FSM

FEE = 1


class Till(FSM):
    def __init__(self):
        self.totals = {}

    def apply(self, log):
        name, amount = log.data.decode().split()
        self.totals[name] = self.totals.get(name, 0) + int(amount) - FEE
        return f"total {self.totals[name]}"

    def snapshot(self):
        return json.dumps(self.totals).encode()

    def restore(self, source):
        self.totals = json.load(source)
"""
TIMEOUT = 60.0


def member(root, fsm):
    config = Config(heartbeat_timeout=0.05, election_timeout=0.05, leader_lease_timeout=0.05)
    transport = InmemTransport(InmemNetwork(), "n1:1")
    options = {"bootstrap": {"n1": "n1:1"}, "config": config, "transport": transport}
    return Raft.open(root / "n1", id="n1", fsm=fsm, **options)


def main(archive):
    from make_data import nobodys

    with TemporaryDirectory() as folder, tarfile.open(archive, "w:xz") as tar:
        Path(folder, "till.py").write_text(SOURCE)
        sys.path.insert(0, folder)
        with member(Path(folder), importlib.import_module("till").Till()) as raft:
            raft.apply(b"ann 5", TIMEOUT, forward=True).result()
            raft.snapshot().result(TIMEOUT)
            for command in b"ann 80", b"bob not-a-number", b"bob 30":
                raft.apply(command).exception(TIMEOUT)
        for name in "till.py", "n1":
            tar.add(Path(folder, name), arcname=name, filter=nobodys)


if __name__ == "__main__":
    main(sys.argv[1])
