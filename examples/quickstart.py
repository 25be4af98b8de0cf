"""A counter replicated across three servers in one process. Run it with: python examples/quickstart.py"""

from contextlib import ExitStack
from tempfile import TemporaryDirectory

from pyraft import FSM, Raft


class Counter(FSM):
    value = 0

    def apply(self, log):  # Every server applies the same commands in the same order.
        self.value += int(log.data)
        return self.value

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())


members = {"n1": "127.0.0.1:7211", "n2": "127.0.0.1:7212", "n3": "127.0.0.1:7213"}
with TemporaryDirectory() as data, ExitStack() as stack:
    servers = {}
    for name, address in members.items():
        raft = Raft.open(f"{data}/{name}", id=name, address=address, fsm=Counter(), bootstrap=members)
        servers[name] = stack.enter_context(raft)
    future = servers["n2"].apply(b"5", timeout=30, forward=True)  # Works on any server.
    print("counter:", future.result())  # Returns once a quorum has the command on disk.
