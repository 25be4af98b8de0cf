"""Record ``dispatch`` and ``Records``: ``PYTHONPATH=RELEASE python make_dispatch_data.py ARCHIVE``.

Of the two rounds of writes, the first is in the backup and the snapshot, and the second only in the log. The
archive also has a recording of ``check_release``. The archives depend on the class in this file, which stands
for a released application: do not adapt it to later code.
"""

import json
import os
import subprocess
import sys
import tarfile
from contextlib import contextmanager, suppress
from io import BytesIO
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from pyraft import Config, Raft, Records, RetryCache, VersionedFSM, dispatch
from pyraft.server import Server
from pyraft.testing import check_release, migration
from pyraft.transport import InmemNetwork, InmemTransport

ROUNDS = ("in-snapshot", "in-log")
KINDS = [f"{host}-migrated-{round}" for host, round in product(("open", "server"), ROUNDS)]
TIMEOUT = 60.0


class Depot(VersionedFSM, version=2):
    def __init__(self):
        self.scalars = self.lists = self.tuples = self.dicts = self.lists_and_dicts = self.mixed = None
        self.long_list = self.long_tuple = self.long_dict = self.long_frozendict = self.wide = None
        self.orders, self.newest = {}, None
        self.retries = RetryCache()

    @dispatch.since(1)
    def fill(self, log):
        """Store values that need each kind of chunk and of container that ``Records`` has."""
        self.scalars = None, True, False, -1, 2**64, -(2**70), -0.0, float("inf"), "é\ud800", b"\0\xc1"
        self.lists = [[1], frozendict(a=[])]
        self.tuples = (1, (2,), frozendict({(3, 4): 5}))
        self.dicts = {2: "b", None: {b"a": (1,)}}
        self.lists_and_dicts = [{"a": [1]}]
        self.mixed = [(1, [2]), {(3,): frozendict(a={})}]
        numbers = dict.fromkeys(range(260), 0)
        self.long_list, self.long_tuple = [*numbers], (*numbers,)
        self.long_dict, self.long_frozendict = numbers, frozendict(numbers)
        self.wide = {row: (0,) * 200 for row in range(90)}
        self.retries.resize(32_768)  # It keeps 16 keys, but only three results of ``report``.

    @dispatch.since(1, note=2)
    def order(self, log, name, parts, note=None):
        self.orders[name] = frozendict(parts=parts, note=note, index=log.index, version=self.version)
        self.newest = name
        return self.orders[name]

    @dispatch.since(1)
    def report(self, log):
        return "x" * 10_000

    @dispatch.since(1)
    def fail(self, log):
        raise ValueError("the depot is closed")

    @dispatch.since(2)
    def count(self, log):
        return len(self.orders)

    def apply(self, log):
        return dispatch.apply(self, log, self.retries)

    def snapshot(self):
        return Records(self, omit=["newest"])

    def restore(self, source):
        Records.restore(self, source)
        self.newest = next(reversed(self.orders), None)

    digest = snapshot

    def describe(self):
        names = {*vars(Depot()), "version"} - {"retries"}
        self.snapshot().persist(sink := BytesIO())
        return {name: ascii(getattr(self, name)) for name in names} | {"snapshot": sink.getvalue().hex()}


def commands(round):
    """Return the commands by their keys. The last two need version 2."""
    calls = {f"report {number}": [Depot.report] for number in range(4)}
    calls["fail"] = [Depot.fail]
    calls["order"] = [Depot.order, round, {"é\ud800": [None, True, 2**40, 0.5]}]
    calls["note"] = [Depot.order, f"{round} with a note", [], "fragile"]
    calls["count"] = [Depot.count]
    return {f"{round} {name}": dispatch.encode(f"{round} {name}", *call) for name, call in calls.items()}


def recorded_commands():
    first, second = ([*commands(round).values()] for round in ROUNDS)
    return [dispatch.encode(None, Depot.fill), *first, migration(2), *second]


@contextmanager
def member(root, fsm):
    """Yield the ``Raft`` of a single member. The name of ``root`` says which host runs it."""
    options = {"id": "n1", "fsm": fsm, "bootstrap": {"n1": "n1:1"}}
    options["transport"] = InmemTransport(InmemNetwork(), "n1:1")
    options["config"] = Config(heartbeat_timeout=0.05, election_timeout=0.05, leader_lease_timeout=0.05)
    if root.name.startswith("open"):
        with Raft.open(root / "n1", **options) as raft:
            yield raft
    else:
        with Server(root / "n1", clients="127.0.0.1:0", **options) as server:
            yield server.raft


def outcome(raft, command):
    future = raft.apply(command, TIMEOUT, forward=True)
    return type(error).__name__ if (error := future.exception()) else ascii(future.result())


def write(root):
    released, sent = {}, {}
    with member(root, fsm := Depot()) as raft:
        raft.apply(dispatch.encode(None, Depot.fill), TIMEOUT, forward=True).result()
        for round, source in zip(ROUNDS, ("backup", "directory"), strict=True):
            for command in commands(round).values():
                outcome(raft, command)
            if root.name.endswith(round):
                assert raft.migrate(TIMEOUT).result() == 2
            sent |= commands(round)
            for command in sent.values():  # Those that had to wait for the migration run now.
                outcome(raft, command)
            retries = {key: outcome(raft, command) for key, command in sent.items()}
            released[source] = {"state": raft.read(lambda _: fsm.describe()).result(), "retries": retries}
            if source == "backup":
                raft.backup(root / "backup").result(TIMEOUT)  # This also takes a snapshot.
        (root / "released.json").write_text(json.dumps(released))
        os._exit(0)


if __name__ == "__main__" and sys.argv[1] == "write":
    write(Path(sys.argv[2]))
elif __name__ == "__main__":
    from make_data import nobodys

    os.environ.pop("CI", None)
    with TemporaryDirectory() as folder, tarfile.open(sys.argv[1], "w:xz") as tar:
        for kind in KINDS:
            subprocess.run([sys.executable, __file__, "write", Path(folder, kind)], check=True)
        with suppress(AssertionError):  # The check fails when it adds a recording, and then passes.
            check_release(Depot, recorded_commands(), Path(folder, "recordings"))
        check_release(Depot, recorded_commands(), Path(folder, "recordings"))
        for name in *KINDS, "recordings":
            tar.add(Path(folder, name), arcname=name, filter=nobodys)
