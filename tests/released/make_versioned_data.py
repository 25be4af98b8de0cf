"""Record two directories of a ``VersionedFSM``: ``PYTHONPATH=RELEASE python make_versioned_data.py ARCHIVE``.

Both have results and exceptions after their last snapshot. Never record them again with later code.
"""

import os
import signal
import subprocess
import sys
import tarfile
from tempfile import TemporaryDirectory

from pyraft import Config, Raft, VersionedFSM
from pyraft.server import Server
from pyraft.transport import InmemNetwork, InmemTransport

KINDS = ("open", "server")
COMMANDS = (b"80", b"200", b"not a number", b"5")


class Budget(VersionedFSM):
    limit, spent = 100, 0

    def apply(self, log):
        amount = int(log.data)
        if amount > self.limit:
            return 409, {"error": "é" * 65}
        self.spent += amount
        return 200, {"spent": self.spent, "details": [None, True, -0.0, b"x" * 65, {2: "b", "a": 1}]}

    def snapshot(self):
        return b"%d" % self.spent

    def restore(self, source):
        self.spent = int(source.read())


def member(kind, directory, fsm):
    options = {"id": "n1", "fsm": fsm, "bootstrap": {"n1": "n1:1"}}
    options["transport"] = InmemTransport(InmemNetwork(), "n1:1")
    options["config"] = Config(heartbeat_timeout=0.05, election_timeout=0.05, leader_lease_timeout=0.05)
    return (
        Raft.open(directory, **options)
        if kind == "open"
        else Server(directory, clients="127.0.0.1:0", **options)
    )


def write(kind, directory):
    with member(kind, directory, Budget()) as opened:
        raft = opened if kind == "open" else opened.raft
        raft.apply(b"1", 30, forward=True).result()
        raft.snapshot().result(30)
        send = raft.apply if kind == "open" else opened.client().apply
        for command in COMMANDS:
            send(command).exception(30)
        raft.apply(b"2").result(30)
        if kind == "server":
            os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    if sys.argv[1] in KINDS:
        write(*sys.argv[1:])
    else:
        with TemporaryDirectory() as root, tarfile.open(sys.argv[1], "x:xz") as archive:
            for kind in KINDS:
                done = subprocess.run([sys.executable, __file__, kind, f"{root}/{kind}"])
                assert done.returncode in (0, -signal.SIGKILL)
                archive.add(f"{root}/{kind}", kind)
