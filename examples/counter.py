"""Replicate a counter across three servers in one process, and partition the leader.

Run: python examples/counter.py
"""

import logging
from queue import Queue
from tempfile import TemporaryDirectory
from threading import Thread

from pyraft import FSM, OutcomeUnknownError, Raft
from pyraft.transport import InmemNetwork, InmemTransport


class Counter(FSM):
    def __init__(self):
        self.value = 0

    def apply(self, log):
        self.value += int(log.data)
        return self.value

    def snapshot(self):
        return str(self.value).encode()

    def restore(self, source):
        self.value = int(source.read())


def report_leaderships(raft):
    for _ in raft.leaderships():  # the loop ends at shutdown
        leaders.put(raft)


leaders: Queue[Raft] = Queue()
logging.getLogger("pyraft").setLevel(logging.ERROR)  # hide the warnings that the partition causes
network = InmemNetwork()  # an in-memory network, which can be partitioned
counters = {name: Counter() for name in ("n1", "n2", "n3")}
data_dir = TemporaryDirectory()
rafts = [
    Raft.open(
        f"{data_dir.name}/{name}",
        id=name,
        fsm=counter,
        bootstrap={member: member for member in counters},
        transport=InmemTransport(network, name),
    )
    for name, counter in counters.items()
]
for raft in rafts:
    raft.start()
for raft in rafts:  # a new cluster tolerates a failure only once every server has caught up
    raft.read_index(timeout=30).result()
for raft in rafts:
    Thread(target=report_leaderships, args=[raft], daemon=True).start()

old_leader = leaders.get(timeout=30)
name = old_leader.status().id
print("leader:", name)
print("counter:", old_leader.apply(b"5").result(timeout=30))

network.partition([name])
print("partitioned:", name)
isolated_write = old_leader.apply(b"1000")  # the old leader does not know yet that it has lost quorum
new_leader = leaders.get(timeout=30)
print("new leader:", new_leader.leader_id)
print("counter:", new_leader.apply(b"2").result(timeout=30))
try:
    print("counter:", isolated_write.result(timeout=30))
except OutcomeUnknownError as error:
    print(f"write sent to {name} during the partition:", type(error).__name__)

network.heal()
for raft in rafts:
    raft.wait_applied(new_leader.barrier().result(timeout=30), timeout=30)
print("all servers:", {name: counter.value for name, counter in counters.items()})
for raft in rafts:
    raft.shutdown().result()
data_dir.cleanup()
