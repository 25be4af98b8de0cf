"""The previous release and this one apply the same ``Replicated`` and ``SqliteFSM`` classes alike."""

import json
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support import class_shapes
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses
from tests.support.project import PROJECT, environment
from tests.support.releases import PREVIOUS, code_of

pytestmark = pytest.mark.promise

IDS = ("n1", "n2", "n3")
SEEDS = 150


def test_generated_classes_have_the_same_outcomes_and_under_one_label_the_same_digest():
    command = [sys.executable, "-P", class_shapes.__file__, str(SEEDS)]
    earlier = json.loads(subprocess.check_output(command, env=environment(PYTHONPATH=str(code_of(PREVIOUS)))))
    compared = 0
    for seed, old in enumerate(earlier):
        if old is not None and (new := class_shapes.describe(seed)) is not None:
            assert new[0] == old[0], seed
            # A member that cannot hash its state is not compared.
            assert new[1] != old[1] or old[2] in (new[2], "ConfigError"), seed
            compared += 1
    assert compared > SEEDS // 3


class Cluster:
    def __init__(self, root, kind, host, stack):
        self.root, self.arguments, self.stack = root, [kind, host], stack
        self.members, self.processes = dict(zip(IDS, free_addresses(3), strict=True)), {}

    def start(self, id, code, **variables):
        if old := self.processes.get(id):
            # A clean stop leaves a snapshot for the other release, and a kill leaves a log to replay.
            old.stdin.close() if id == "n2" else old.kill()
            old.wait(WAIT_TIMEOUT)
        program = Path(__file__).with_name("writing_member.py")
        process = subprocess.Popen(
            [sys.executable, "-P", program, *self.arguments, id, self.root, json.dumps(self.members)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment(PYTHONPATH=str(code), **variables),
        )
        self.processes[id] = self.stack.enter_context(process)
        self.stack.callback(process.kill)

    def acknowledged(self, id):
        path = self.root / f"{id}.acknowledged"
        return path.read_text().split() if path.exists() else []

    def view(self, id):
        print(file=self.processes[id].stdin, flush=True)
        return json.loads(self.processes[id].stdout.readline())

    def check(self, id):
        """Wait until a member has written again and equals the others, and return the cluster version."""
        before = len(self.acknowledged(id))
        eventually(lambda: len(self.acknowledged(id)) > before, f"{id} writes")
        expected, views = {name for each in IDS for name in self.acknowledged(each)}, {}

        def is_compared(each):
            views[each] = view = self.view(each)
            # An attempt may miss a member that is starting, but may never find a difference.
            assert view is None or (
                len({*view["digests"]}) <= 1 and "different attributes" not in view["unchecked"]
            )
            return view is not None and len(view["digests"]) == len(IDS)

        for each in IDS:
            eventually(lambda each=each: is_compared(each), f"{each} compares all members")
            assert len({*views[each]["digests"]}) == 1
            assert expected <= {*views[each]["names"]} and max(Counter(views[each]["names"]).values()) == 1
        return views[id]["version"]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("kind", "host"),
    [
        ("InMemory", "Server"),
        ("WithCache", "Raft.open"),
        ("WithLookups", "Server"),
        ("WithLookups", "Raft.open"),
        ("InSqlite", "Server"),
        ("InSqlite", "Raft.open"),
    ],
)
def test_upgrade_under_writes_and_rollback(tmp_path, kind, host):
    old = code_of(PREVIOUS)
    with ExitStack() as stack:
        cluster = Cluster(tmp_path, kind, host, stack)
        for id in IDS:
            cluster.start(id, old)
        first = cluster.check("n1")
        for id, code in [*((id, PROJECT) for id in IDS), *((id, old) for id in IDS)]:
            cluster.start(id, code)
            assert cluster.check(id) == first
