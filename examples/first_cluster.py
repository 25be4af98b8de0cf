"""A replicated counter with one server per process.

Start n1, n2 and n3 in separate terminals, then type a number to add in any of them:

    python examples/first_cluster.py n1
"""

import sys
from hashlib import sha256

from pyraft import Raft, VersionedFSM


class Counter(VersionedFSM):
    def __init__(self):
        self.value = 0

    def apply(self, log):  # every server applies the same commands in the same order
        self.value += int(log.data)
        return self.value

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())

    def digest(self):
        return sha256(self.snapshot()).digest()


members = {"n1": "127.0.0.1:7201", "n2": "127.0.0.1:7202", "n3": "127.0.0.1:7203"}
server_id = sys.argv[-1]
if server_id not in members:
    sys.exit("usage: first_cluster.py ID, where ID is one of: " + ", ".join(members))

with Raft.open(
    f"data/{server_id}", id=server_id, address=members[server_id], fsm=Counter(), bootstrap=members
) as raft:
    print("leader:", raft.wait_for_leader().id, flush=True)
    for line in sys.stdin:  # one number per line, until Ctrl-D
        try:
            print("counter:", raft.apply(line.encode(), timeout=30, forward=True).result(), flush=True)
        except Exception as error:
            print(error, flush=True)
