"""A simulated cluster for scripts that try to make a read return stale or uncommitted data.

Messages and disks take microseconds, so no timer fires until a script calls ``run``. A deposed leader therefore
keeps its role and its open rounds, and only the rule under test stands between it and a stale read.
"""

from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import permutations

from pyraft import Config, NotLeaderError
from pyraft.runtime.limits import Limits
from pyraft.testing import SimCluster
from pyraft.testing.sim.network import NetworkConditions
from pyraft.testing.sim_kv import encode_command

TIMEOUT = 1.0
"""The heartbeat timeout and the election timeout, and thus the duration of a lease grant."""
KEY = "k0"
DOOMED = encode_command("doomed", ("put", "never committed"))
ROUNDS = ["direct", "regular"]
PATHS = [*ROUNDS, "lease"]
READS = ["read_index", "read"]
LEADER_READS = [*READS, "verify_leader"]

_HOP = 0.00002  # seconds per message and per disk write


@dataclass
class Read:
    server: str
    method: str
    oldest: int  # the position in ``values`` of the latest write that was acknowledged before the read began
    value: str | None = None
    is_done: bool = False


class ReadScript(SimCluster):
    """A settled cluster that n1 leads. Every step fails if a read is stale or ``DOOMED`` has been applied.

    Attributes:
        values: The committed values of ``KEY``, oldest first.
    """

    def __init__(self, size=3, path="direct", settings=None, **config):
        """Start the cluster. ``settings`` has the ``Config`` fields that differ, by server ID."""
        self.values, self._reads, self._held = [], [], []
        self._settings = settings or {}
        self._delayed = set()
        defaults = {
            "leader_lease_timeout": TIMEOUT,
            "commit_timeout": TIMEOUT,
            "lease_reads": path == "lease",
        }
        limits = Limits(direct_reads=int(path != "regular"))
        super().__init__(size, 1, config=Config(**defaults | config), limits=limits)
        self.network.conditions = NetworkConditions(delay=_HOP, jitter=0, reset_probability=0)
        self.network.call_filter = self._call

    def _bootstrap(self, server):
        server.settings = dict(self._settings.get(server.id, {}))
        server.disk.conditions.commit_time = _HOP
        # ``settle`` would take the occasional long delay for idleness.
        server.disk.draw_snapshot_create_time = lambda: _HOP
        super()._bootstrap(server)

    def __getitem__(self, id):
        return self.servers[id].raft

    def begin(self):
        self["n1"].campaign()
        self.settle()
        self.write("n1")
        self.open_pipelines("n1")

    def open_pipelines(self, leader):
        """Start a read, after which direct rounds prefer the peers in the order of their IDs."""
        threads = [f"{leader}-beat-{id}" for id in self.servers if id != leader]
        self.hold(*threads)
        self.read(leader)
        for thread in threads:
            self.release(thread)

    def settle(self):
        """Run until every thread is held or waits for a timer."""
        for _ in range(500):
            steps = self.scheduler.steps
            self.scheduler.sleep(10 * _HOP)
            self._check_harm()
            if steps == self.scheduler.steps:
                return
        raise AssertionError(f"the cluster is never idle\n{self.describe()}")

    def _check_harm(self):
        for read in self._reads:
            if read.value is not None:
                assert read.value in self.values, f"uncommitted data: {read}"
                assert read.value in self.values[read.oldest :], f"stale: {read}, after {self.values}"
        for server in self.servers.values():
            assert "doomed" not in server.fsm.data, f"{server.id} applied an entry that is never committed"

    def finish(self):
        """End all faults, and require every read to complete correctly."""
        self.heal()
        self._delayed.clear()
        self.release(*self._held)
        if not all(read.is_done for read in self._reads):
            for source, target in permutations(self.servers.values(), 2):
                self.network.reset(source.address, target.address)  # This saves waiting for timeouts.
            self.run_until(lambda: all(read.is_done for read in self._reads), 5 * TIMEOUT)
        self._check_harm()

    # -- clients --

    def write(self, id, **options):
        """Write a new value, and return its index once it is acknowledged."""
        self.values.append(f"v{len(self.values)}")
        future = self[id].apply(encode_command(KEY, ("put", self.values[-1])), **options)
        self.settle()
        future.result(0)
        return future.index

    def read(self, id, method="read_index"):
        """Start a read on an application thread of a server."""
        server, read = self.servers[id], Read(id, method, len(self.values) - 1)

        def look():
            return server.fsm.data.get(KEY, "no value")

        def run():
            if method == "read":
                read.value = server.raft.read(look).result()
            elif (error := getattr(server.raft, method)().exception()) is None:
                read.value = look()
            elif method != "verify_leader" or not isinstance(error, NotLeaderError):
                raise error
            read.is_done = True

        self._reads.append(read)
        self.scheduler.spawn(f"{id}-user", run, server.group)
        self.settle()
        return read

    def read_all(self, id, methods=READS):
        return [self.read(id, method) for method in methods]

    # -- elections --

    def elect(self, candidate, *voters):
        """Elect ``candidate`` at once, by moving the clocks past the last contact with the leader."""
        for id in (candidate, *voters):
            self.servers[id].clock.leap(TIMEOUT)
        self[candidate].campaign()
        self.settle()
        assert self.current_leader().id == candidate

    def depose(self, candidate, *voters):
        """Split these servers from the rest, elect ``candidate``, and have it acknowledge a write."""
        self.partition([candidate, *voters])
        self.elect(candidate, *voters)
        return self.write(candidate)

    # -- delays --

    def hold(self, *patterns):
        """Pause the threads whose names end with one of these glob patterns, such as "n1-fsm"."""
        for pattern in patterns:
            self._held.append(pattern)
            self.scheduler.hold(pattern, lambda task, glob=f"*{pattern}": fnmatchcase(task.name, glob))

    def release(self, *patterns):
        for pattern in patterns:
            self._held.remove(pattern)
            self.scheduler.unhold(pattern)
        self.settle()

    def delay_responses(self, id):
        """Delay the responses to a server's calls and pipelines. No later partition can drop them."""
        self._delayed.add(id)
        self.hold(streams(id))

    def deliver_responses(self, id):
        self._delayed.remove(id)
        self.release(streams(id))

    def _call(self, request, send):
        response, sender = send(), request.header.id
        if sender in self._delayed:
            self.scheduler.wait_until(lambda: sender not in self._delayed)
        return response

    def pause_after_loading(self, monkeypatch, owner, slot, thread):
        """Pause ``thread`` when it next loads a slot of the class ``owner``, until ``release(thread)``."""
        descriptor = getattr(owner, slot)

        def load(instance):
            value = descriptor.__get__(instance)
            if fnmatchcase(self.scheduler.current.name, f"*{thread}"):
                monkeypatch.setattr(owner, slot, descriptor)
                self.hold(thread)
                self.scheduler.sleep(0)
            return value

        monkeypatch.setattr(owner, slot, property(load, descriptor.__set__))


def calls(receiver, sender=""):
    """Return the pattern of the threads that receive unary requests. Holding them delays the requests."""
    return f"net-{receiver}:*-from-{sender}*"


def streams(receiver, sender=""):
    """Return the pattern of the threads that receive requests and responses on pipelines."""
    return f"net-{receiver}:*-stream-{sender}*"
