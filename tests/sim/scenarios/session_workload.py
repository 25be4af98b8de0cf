"""Session clients for the simulator, with lost responses and duplicated or delayed requests."""

import random
from collections import deque

from pyraft import Log, NotLeaderError, RaftError
from pyraft.store._encoding.codec import read_answer
from pyraft.store.extensions import do, open_session


class SessionClient:
    """A client that pipelines the commands of one session in order and retries those without a response.

    Attributes:
        answers: Every encoded response that the client received, by sequence number.
    """

    def __init__(self, world, name, make_command, with_session=True):
        self.world, self.name, self.make_command = world, name, make_command
        self.with_session = with_session
        self.session, self.number, self.server = 0, 0, "n1"
        self.answers, self.sent = {}, {}
        self.open = deque()  # sequence numbers that have no response yet
        self.in_flight, self.deadline = [], 0.0

    @property
    def is_done(self):
        return not self.open and not self.in_flight

    def step(self):
        now, rng = self.world.cluster.now, self.world.rng
        if self.in_flight:
            if now < self.deadline and not all(future.done() for _, future in self.in_flight):
                return
            for number, future in self.in_flight:
                self.handle_response(number, future)
            self.in_flight = []
        if self.with_session and not self.session:
            self.send([(0, b"", open_session(30))])
            return
        while self.world.is_running and len(self.open) < rng.randrange(1, 6):
            self.number += 1
            self.sent[self.number] = self.make_command(f"{self.name}.{self.number}")
            self.open.append(self.number)
        if self.open:
            below = self.open[0]
            self.send(
                [
                    (
                        number,
                        self.sent[number],
                        do(self.session, number, below) if self.with_session else do(),
                    )
                    for number in self.open
                ]
            )

    def handle_response(self, number, future):
        if not future.done() or self.world.rng.random() < 0.1:  # simulate a lost response
            return
        error = future.exception()
        if isinstance(error, NotLeaderError) and error.leader_id:
            self.server = error.leader_id
        if error is not None:
            return
        answer = future.result()
        try:
            value = read_answer(answer)
        except RaftError:
            return  # rejected as out of order because an earlier command was lost
        if number == 0:
            self.session = value
            return
        self.answers.setdefault(number, set()).add(answer)
        if number in self.open:
            self.open.remove(number)

    def send(self, requests):
        world, rng = self.world, self.world.rng
        if rng.random() < 0.1:
            self.server = rng.choice(list(world.cluster.servers))
        self.deadline = world.cluster.now + 1.0
        for number, data, extensions in requests:
            future = world.propose(self.server, data, extensions)
            if future is None:
                self.server = rng.choice(list(world.cluster.servers))
                break
            self.in_flight.append((number, future))
            if number and rng.random() < 0.1:
                world.late.append((world.cluster.now + rng.uniform(0.1, 4), self, number, data, extensions))


class SessionWorkload:
    """A set of session clients and the faults injected into their cluster."""

    def __init__(self, cluster, seed, make_command, clients=3, seconds=4.5, with_session=True):
        self.cluster, self.rng = cluster, random.Random(seed)
        self.late, self.repeated = [], []
        self.is_running, self.end = True, cluster.now + seconds
        self.clients = [SessionClient(self, f"c{n}", make_command, with_session) for n in range(clients)]

    def run(self):
        """Run the simulation until every command has received a response."""
        next_fault = 1.0
        while self.is_running or not all(client.is_done for client in self.clients):
            self.cluster.run(0.01)
            now = self.cluster.now
            if now > self.end + 60:
                raise AssertionError("commands received no response although all faults were healed")
            if self.is_running and now > self.end:
                self.is_running = False
                self.heal()
            elif self.is_running and now > next_fault:
                next_fault = now + 1.5
                self.fault()
            for client in self.clients:
                client.step()
            self.send_late()
        self.cluster.run(5)
        self.send_late()
        self.cluster.run(3)
        for client, number, future in self.repeated:
            if future.done() and future.exception() is None:
                client.answers.setdefault(number, set()).add(future.result())

    def send_late(self):
        due = [one for one in self.late if one[0] < self.cluster.now]
        self.late = [one for one in self.late if one[0] >= self.cluster.now]
        for _, client, number, data, extensions in due:
            for server in self.cluster.servers:
                future = self.propose(server, data, extensions)
                if future is not None:
                    self.repeated.append((client, number, future))

    def propose(self, id, data, extensions):
        server = self.cluster.servers[id]
        if not server.is_serving or server.is_frozen:
            return None
        try:
            return server.raft.apply_log(Log(data=data, extensions=extensions), 0)
        except RaftError:
            return None

    def heal(self):
        self.cluster.heal()
        self.cluster.revive_all()

    def fault(self):
        self.heal()
        victim = self.cluster.current_leader() or self.rng.choice(list(self.cluster.servers.values()))
        match self.rng.choice(["crash", "power", "partition", "freeze", "calm"]):
            case "crash":
                self.cluster.crash(victim)
            case "power":
                self.cluster.crash(victim, power_loss=True)
            case "partition":
                self.cluster.partition([victim])
            case "freeze":
                self.cluster.freeze(victim)
