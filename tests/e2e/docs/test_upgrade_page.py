"""Migrate the directory of a plain state machine with the class in docs/operations/upgrade.md."""

import json
import re
from pathlib import Path

from pyraft import FSM, Raft
from tests.support.ports import free_ports

PAGE = (Path(__file__).parents[3] / "docs/operations/upgrade.md").read_text(encoding="utf-8")


class OldOrders(FSM):
    def __init__(self):
        self.items = []

    def apply(self, log):
        self.items.append(log.data.decode())
        return len(self.items)

    def snapshot(self):
        return json.dumps(self.items).encode()

    def restore(self, source):
        self.items = json.load(source)


def test_documented_class_continues_from_the_old_snapshot_and_log(tmp_path):
    (code,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    names = {}
    exec(code, names)
    address = f"127.0.0.1:{free_ports(1)[0]}"

    with Raft.open(tmp_path, id="n1", address=address, fsm=OldOrders(), bootstrap={"n1": address}) as raft:
        raft.wait_for_leader(timeout=30)
        raft.apply(b"tea").result(timeout=30)
        raft.snapshot().result(timeout=30)
        raft.apply(b"milk").result(timeout=30)

    with Raft.open(tmp_path, id="n1", address=address, fsm=names["Orders"]()) as raft:
        raft.wait_for_leader(timeout=30)
        assert raft.apply(b"sugar").result(timeout=30) == 3
