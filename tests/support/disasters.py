"""A simulated cluster that loses its quorum, and the steps with which an operator recovers it.

``SimCluster`` cannot do this, because its checker assumes one history, and a recovery may drop acknowledged writes.
Every step is printed, so pytest shows the story of a failing seed.
"""

from dataclasses import dataclass, replace
from functools import partial
from io import BytesIO
from itertools import count
from random import Random

from pyraft import Config, Configuration, Raft, RaftError, RaftState, bootstrap_cluster, recovery
from pyraft.store import Sessions
from pyraft.testing.sim.disk import SimDisk
from pyraft.testing.sim.network import SimNetwork, SimTransport
from pyraft.testing.sim.policies import StickyPolicy
from pyraft.testing.sim.runtime import SimClock, SimRuntime
from pyraft.testing.sim.scheduler import Scheduler
from pyraft.testing.sim.stores import MinimalSimStore, SimSnapshotStore, SimStore
from pyraft.testing.sim.tasks import TaskGroup
from pyraft.testing.sim.threads import one_cpu
from pyraft.testing.sim_kv import KvFsm, OnDiskKvFsm, encode_command

PATIENCE = 60  # virtual seconds


@dataclass(eq=False)
class Machine:
    id: str
    address: str
    disk: SimDisk
    clock: SimClock
    process: TaskGroup | None = None
    raft: Raft | None = None
    fsm: KvFsm | None = None

    @property
    def writes(self):
        return self.fsm.data.get("writes", "").split()


def voters(machines):
    return Configuration.of_voters({machine.id: machine.address for machine in machines})


class Disaster:
    """The machines of one seed, which also chooses their IDs, stores and state machine.

    Attributes:
        members: The machines that the operator regards as the cluster.
        promised: The term and index of each write that must survive, in the order of acknowledgment.
        last_index: The index of the latest acknowledged write, even if that write was lost.
        last_token: The highest token that a leader's task has received.
    """

    shares_thread = True

    def __init__(self, seed, folder):
        self.rng = rng = Random(seed)
        self.scheduler = Scheduler(
            rng.getrandbits(32), StickyPolicy(0.98), may_share_thread=self.shares_thread, keep_events=1
        )
        self.scheduler.watchdog_timeout = 120
        self.network = SimNetwork(self.scheduler)
        self.members, self.promised = [], {}
        self.last_index = self.last_token = 0
        self._folder, self._machines, self._numbers = folder, [], count(1)
        self._is_private = False  # Whether the cluster is a replacement that no client can reach yet.
        self._floor, self._tokens = 0, []  # The highest number of the lost clusters, and each token with it.
        self._prefix = f"n{rng.randrange(1000)}-"
        self._store = rng.choice([SimStore, MinimalSimStore])  # The latter keeps no commit index.
        self._is_on_disk, self._has_sessions = rng.random() < 0.2, rng.random() < 0.5
        settings = Random(f"{seed}/settings")
        self._config = Config(
            trailing_logs=rng.choice([0, 2, 10_240]),
            pre_vote=settings.random() < 0.6,
            lease_reads=settings.random() < 0.3,
        )

    def run(self, story):
        """Call ``story`` with this object, in virtual time."""
        with one_cpu():
            try:
                self.scheduler.spawn("story", partial(story, self)).join()
            finally:
                self.crash(*self._machines)
                self.scheduler.kill(self.scheduler.world)
                self.scheduler.close()

    def _say(self, *words):
        print(f"{self.scheduler.time:7.2f}", *words)

    # -- Machines --

    def _new_machine(self):
        number = len(self._machines)
        id = f"{self._prefix}{number}"
        machine = Machine(
            id, f"{id}:7000", SimDisk(self.scheduler, id), SimClock(self.scheduler, 37.0 * number)
        )
        machine.clock.wall_offset = (
            self.rng.uniform(-1, 1) + self.scheduler.time - machine.clock.read()
        )  # The wall clocks roughly agree.
        self._machines.append(machine)
        return machine

    def _stores(self, machine, process):
        runtime = SimRuntime(self.scheduler, process, machine.clock)
        store = self._store(machine.disk, runtime)
        return runtime, (store, store, SimSnapshotStore(machine.disk, runtime))

    def _assemble(self, target, machine, *arguments):
        """Call ``Raft`` or ``recover_cluster`` with the machine's parts and a new state machine."""
        runtime, stores = self._stores(machine, machine.process)
        machine.fsm = OnDiskKvFsm() if self._is_on_disk else KvFsm()
        return target(
            replace(self._config, local_id=machine.id),
            Sessions(machine.fsm) if self._has_sessions else machine.fsm,
            *stores,
            SimTransport(self.network, runtime, machine.address),
            *arguments,
            runtime=runtime,
            state_directory=self._folder / machine.id if self._is_on_disk else None,
        )

    def bootstrap(self, size):
        self.members = [self._new_machine() for _ in range(size)]
        for machine in self.members:
            runtime, stores = self._stores(machine, TaskGroup("bootstrap"))
            transport = SimTransport(self.network, runtime, machine.address)
            bootstrap_cluster(Config(local_id=machine.id), *stores, transport, voters(self.members))
        self.start(*self.members)

    def start(self, *machines):
        def boot(machine):
            machine.raft = self._assemble(Raft, machine)
            machine.raft.start()
            self._say("started", machine.id, "in term", machine.raft.term)
            self.scheduler.spawn("tokens", partial(self._take_tokens, machine.raft), machine.process)

        for machine in machines:
            if machine.process is None:
                machine.process = TaskGroup(machine.id)
                self.scheduler.spawn("boot", partial(boot, machine), machine.process).join()

    def _take_tokens(self, raft):
        for leadership in raft.leaderships():
            if not self._is_private:
                self._tokens.append((leadership.token, self._floor))
                self.last_token = max(self.last_token, leadership.token)

    def crash(self, *machines):
        for machine in machines:
            if machine.process is not None:
                self._say("stopped", machine.id)
                machine.disk.crash()
                self.scheduler.kill(machine.process)
                self.network.reset_connections(machine.address)
                machine.process = machine.raft = None

    def log_end(self, machine):
        """Return the last term and index of a stopped machine."""
        last = recovery.open_log(machine.id, *self._stores(machine, TaskGroup("check"))[1]).last
        return last.term, last.index

    # -- Clients --

    def leader(self):
        """Wait for a leader. It is returned at once, so that a write can share a batch with its no-op."""

        def leaders():
            return [each for each in self.members if each.raft and each.raft.state is RaftState.LEADER]

        self.scheduler.wait_until(leaders, self.scheduler.time + PATIENCE)
        assert leaders(), "no leader was elected"
        return max(leaders(), key=lambda machine: machine.raft.term)

    def call(self, machine, method, *arguments, seconds=3):
        """Call a method of the machine's server. Return its future if that succeeds in time, or else None."""
        succeeded = []

        def wait():
            try:
                (future := method(machine.raft, *arguments)).result(seconds)
            except (RaftError, TimeoutError) as error:
                self._say(method.__name__, "on", machine.id, "failed:", error)
            else:
                succeeded.append(future)

        self.scheduler.spawn("caller", wait, machine.process).join()
        return succeeded[0] if succeeded else None

    def try_write(self, leader, seconds=3):
        name, term = f"w{next(self._numbers)}", leader.raft.term
        future = self.call(
            leader, Raft.apply, encode_command("writes", ("append", f"{name} ")), seconds=seconds
        )
        if future is not None:
            assert future.index > max(self.last_index, self._floor), "an index has repeated or fallen"
            self.promised[name], self.last_index = (term, future.index), future.index
            self._say(leader.id, "acknowledged", name, "at", self.promised[name])
        return future is not None

    def write(self):
        """Have a few writes acknowledged."""
        deadline = self.scheduler.time + PATIENCE
        for _ in range(self.rng.choice([1, 1, 2, 6])):
            while not self.try_write(self.leader()):
                assert self.scheduler.time < deadline, "no write succeeds"
                self.scheduler.sleep(0.25)

    def take_some_snapshots(self):
        for machine in self.members:
            if machine.raft and self.rng.random() < 0.2:
                self._say("snapshot on", machine.id)
                self.call(machine, Raft.snapshot)

    # -- The operator --

    def choose(self, survivors):
        """Make ``survivors`` the cluster, which must keep the writes of its most up-to-date log."""
        self.members, ends = survivors, [self.log_end(machine) for machine in survivors]
        self._say("survivors", [machine.id for machine in survivors], "end at", ends)
        self.promised = {name: at for name, at in self.promised.items() if at <= max(ends)}
        self._floor = max(self.last_index, self.last_token)

    def back_up(self):
        """Return a backup from any member, and the writes that it must have."""
        file = BytesIO()
        assert self.call(self.rng.choice(self.members), Raft.backup, file, seconds=PATIENCE) is not None
        return file.getvalue(), dict(self.promised)

    def replace_cluster(self, backup, size):
        """Lose every machine, and restore ``backup`` into a new cluster."""
        self.crash(*self.members)
        self.scheduler.sleep(5)
        self._floor, self._is_private = max(self.last_index, self.last_token), True
        self.bootstrap(size)
        data, promised = backup
        self.call(leader := self.leader(), Raft.read_index)
        assert self.call(leader, Raft.restore, BytesIO(data), seconds=PATIENCE) is not None
        self._is_private, self.promised = False, dict.fromkeys(promised, (0, 0))

    def recover(self, machine, members, *, with_fsm=False, power_fails_after=None):
        process = machine.process = TaskGroup("operator")

        def work():
            try:
                if with_fsm:
                    self._assemble(recovery.recover_cluster, machine, members)
                else:
                    runtime, stores = self._stores(machine, process)
                    recovery.recover_members(machine.id, *stores, members, runtime=runtime)
            except RaftError:
                if not process.dead:  # The power failure can surface as a failure of the state machine.
                    raise

        self._say("recovering", machine.id, [each.address for each in members.servers], f"{with_fsm=}")
        task = self.scheduler.spawn("operator", work, process)
        if power_fails_after is None:
            task.join()
        else:
            self.scheduler.sleep(power_fails_after)
        self.crash(machine)

    def list_empty_machines(self, count):
        self.members = [*self.members, *(self._new_machine() for _ in range(count))]

    def add_voter(self):
        self.start(machine := self._new_machine())
        change = self.call(self.leader(), Raft.add_voter, machine.id, machine.address, seconds=PATIENCE)
        assert change is not None, f"{machine.id} cannot be added"
        self.members = [*self.members, machine]

    def check(self):
        """Check that all members work, agree, and have each promised write once and in order."""
        self.start(*self.members)
        self.write()
        last = next(reversed(self.promised))
        for _ in range(2 * PATIENCE):
            if all(last in machine.writes for machine in self.members):
                break
            self.scheduler.sleep(0.5)
        assert all(token > floor for token, floor in self._tokens), "a token has repeated or fallen"
        for machine in self.members:
            assert machine.raft.failure is None
            assert [name for name in machine.writes if name in self.promised] == list(self.promised)
            assert machine.writes == self.members[0].writes
            assert set(machine.raft.status().configuration.servers) == set(voters(self.members).servers)
