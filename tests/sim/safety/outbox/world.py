"""A simulated cluster whose members run an outbox's task, with writers and an unreliable link to the receiver."""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from io import BytesIO

from pyraft import CorruptStoreError, Raft, RaftError
from pyraft._fsm.capabilities import disk_state
from pyraft.testing.sim.network import SimTransport
from pyraft.testing.sim.runtime import SimRuntime
from tests.fuzz.service.loop import SimLoop
from tests.support.disasters import PATIENCE, Disaster, voters

from .receiver import check_eras, check_history

_SEND_TIMEOUT = 1.0  # virtual seconds


class OutboxWorld(Disaster):
    """The machines of one seed, and the steps of its story.

    Attributes:
        counts: How often each step has run, and each situation has occurred.
    """

    shares_thread = False  # A SqliteFSM has a connection for each thread.

    def __init__(self, seed, folder, outbox, receiver):
        super().__init__(seed, folder)
        self.outbox, self.receiver, self.counts = outbox, receiver, Counter()
        self._link = self.scheduler.random("link")
        self._is_link_down, self._is_calm = False, False
        self._backups = []
        self._histories = []  # Those of the states whose outbox was empty.
        self._eras = [set()]  # See ``check_eras``.
        self._is_replacing = False
        self._unsettled = set()  # The events whose write may take effect in any later era.
        self._owed = set()  # The events that the state must have until it is replaced.

    # -- Members --

    def _assemble(self, target, machine, *arguments):
        runtime, stores = self._stores(machine, machine.process)
        machine.fsm = self.outbox.create()
        return target(
            replace(self._config, local_id=machine.id),
            machine.fsm,
            *stores,
            SimTransport(self.network, runtime, machine.address),
            *arguments,
            runtime=runtime,
            state_directory=self._folder / machine.id if disk_state(machine.fsm) else None,
        )

    def start(self, *machines):
        for machine in [each for each in machines if each.process is None]:
            super().start(machine)
            self.scheduler.spawn("loop", partial(self._run_task, machine), machine.process)

    def _run_task(self, machine):
        loop = SimLoop(SimRuntime(self.scheduler, machine.process, machine.clock))
        deliver = partial(self.outbox.deliver(self._send), machine.raft)
        loop.call_soon(lambda: loop.create_task(self.repeat(machine.raft, deliver)))
        loop.run_until_killed()

    async def repeat(self, raft, deliver):
        await raft.run_on_leader(deliver, interval=0.2)

    def crash(self, *machines):
        for machine in [each for each in machines if each.process is not None]:
            super().crash(machine)
            if state := disk_state(machine.fsm):
                state.close()  # As the end of a process would, this drops the open transaction.

    # -- The link to the receiver --

    async def _send(self, batch, token):
        """Lose some requests and responses, and let some requests arrive long after their sender has given up."""
        fate = self._link.choice(["prompt"] * 5 + ["lost", "late", "unanswered"])
        fate = "lost" if self._is_link_down else "prompt" if self._is_calm else fate
        delay, answers = self._link.uniform(*(1, 8) if fate == "late" else (0, 0.2)), []

        def arrive():
            self.scheduler.sleep(delay)
            answers.append(self.receiver.receive(batch, token))

        if fate != "lost":
            self.scheduler.spawn("request", arrive, self.scheduler.world)  # It outlives its sender.
        await asyncio.sleep(delay + 0.01 if fate == "prompt" else _SEND_TIMEOUT)
        if fate != "prompt" or answers != [True]:
            raise OSError("the receiver has not confirmed the batch")

    # -- Writers --

    def _keep_writing(self):
        rng = self.scheduler.random("writer")
        while not self._is_calm:
            self.scheduler.sleep(rng.expovariate(3))
            machines = [each for each in self.members if each.raft]
            if machines and not self._is_private and not self._is_calm:
                machine, size = (
                    rng.choice(machines),
                    rng.choice([1, 1, 3] * 9 + [120]),
                )  # 120 exceeds a batch.
                self.scheduler.spawn("writer", partial(self._emit, machine.raft, size), machine.process)

    def _emit(self, raft, size):
        names = [f"e{next(self._numbers)}" for _ in range(size)]
        era = None if self._is_replacing else self._eras[-1]
        self._eras[-1].update(names)
        self._unsettled.update(names)
        with suppress(RaftError):
            raft.apply(self.outbox.act(names), 2, forward=True).result()
            if era is self._eras[-1] and not self._is_replacing:
                self._unsettled.difference_update(names)
                self._owed.update(names)

    # -- The story --

    def play(self, steps, length):
        """Run ``length`` random ``steps`` under load, and then check the receiver."""
        self.bootstrap(3)
        self.scheduler.spawn("writers", self._keep_writing)
        self._pause()
        self.take_backup()
        for step in self.rng.choices(steps, k=length):
            self._pause()
            self._say(step.__name__)
            self.counts[step.__name__] += 1
            step(self)
            if self.rng.random() < 0.3:
                self.take_backup()
        self._is_calm = True
        self.drain()
        self.scheduler.sleep(10)  # Every late request arrives.
        self.drain()
        for history in self._histories:
            check_history(self.receiver.stored, history)
        if self.receiver.is_fenced:
            check_eras(self.receiver.stored, self._eras)
        failures = [machine.raft.failure for machine in self.members if machine.raft.failure]
        assert not failures, failures

    def _pause(self):
        self.scheduler.sleep(self.rng.uniform(0.1, 2))

    def _on_leader(self, method, arguments):
        """Call ``method`` with ``arguments()`` until that succeeds, and return the result."""
        deadline = self.scheduler.time + PATIENCE
        while (future := self.call(self.leader(), method, *arguments(), seconds=10)) is None:
            assert self.scheduler.time < deadline, f"{method.__name__} keeps failing"
            self.scheduler.sleep(0.25)
        return future.result()

    def _history(self):
        return self._on_leader(Raft.read, lambda: [self.outbox.history])

    def drain(self):
        """Wait until the receiver has every event of the present state."""
        self._is_link_down, history = False, self._history()
        assert self._owed <= set(history), "an acknowledged write is missing"
        deadline = self.scheduler.time + PATIENCE
        while not set(history) <= set(self.receiver.stored) and self.scheduler.time < deadline:
            self.scheduler.sleep(0.5)
        check_history(self.receiver.stored, history)
        self._histories.append(history)

    def take_backup(self):
        files = []
        self._on_leader(Raft.backup, lambda: files.append(BytesIO()) or files[-1:])
        self._backups.append(files[-1].getvalue())

    def toggle_link(self):
        """Begin or end an outage of the receiver, which leaves unsent events in the backups."""
        self._is_link_down = not self._is_link_down

    def crash_leader(self):
        self.crash(leader := self.leader())
        self._pause()
        self.start(leader)

    def transfer_leadership(self):
        self.call(self.leader(), Raft.leadership_transfer)

    def isolate_leader(self):
        """The deposed leader still reaches the receiver."""
        self.network.partition([self.leader().address])
        self.scheduler.sleep(self.rng.uniform(1, 4))
        self.network.heal()

    def freeze_leader(self):
        """The deposed leader resumes in the middle of its round."""
        process = self.leader().process
        self.scheduler.hold(process, lambda task: task.group is process)
        self.scheduler.sleep(self.rng.uniform(2, 5))
        self.scheduler.unhold(process)

    def _replace_history(self, action):
        self._is_replacing = True
        action()
        history = set(self._history())
        self._eras.append(history | self._unsettled)
        self._is_replacing, self._owed = False, history

    def restore(self):
        """Save the present state first, as the runbook says. The next restore often returns to that state."""
        backup = self.rng.choice([self._backups[-1], self.rng.choice(self._backups)])
        if self.rng.random() < 0.5:
            self._is_link_down = True
            self._pause()
        self.take_backup()
        self._replace_history(lambda: self._on_leader(Raft.restore, lambda: [BytesIO(backup)]))
        self._is_link_down = False

    def interrupt_restore(self):
        """Crash the leader in the middle of a restore, and go on as the runbook says."""
        backup, leader = self.rng.choice(self._backups), self.leader()

        def restore_twice():
            self.call(leader, Raft.restore, BytesIO(backup), seconds=self.rng.expovariate(100))
            self.crash(leader)
            self._pause()
            self.start(leader)
            self.scheduler.sleep(10)
            if isinstance(leader.raft.failure, CorruptStoreError):  # Only this member has the backup.
                self.crash(leader)
                self.members = [each for each in self.members if each is not leader]
                self._on_leader(Raft.remove_server, lambda: [leader.id])
                self.add_voter()
            self._on_leader(Raft.restore, lambda: [BytesIO(backup)])

        self._replace_history(restore_twice)

    def recover_quorum(self):
        """Recover from one survivor, which may lack acknowledged writes and deliveries."""
        survivor = self.rng.choice(self.members)
        if self.rng.random() < 0.5:
            self.crash(survivor)
            self._pause()

        def recover():
            self.crash(*self.members)
            self.scheduler.sleep(5)
            self.choose([survivor])
            self.recover(survivor, voters([survivor]))
            self.start(survivor)

        self._replace_history(recover)
        self.add_voter()
        self.add_voter()

    def lose_cluster(self):
        backup = self.rng.choice(self._backups)
        self._replace_history(lambda: self.replace_cluster((backup, {}), 3))
