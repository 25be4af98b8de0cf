"""A lock service with named locks, leases and fencing tokens."""

import json

from pyraft import FSM


def acquire(lock, owner, lease):
    """Return a command that acquires ``lock`` for ``lease`` seconds.

    The command's result is a fencing token, or None if the lock is already held.
    """
    return json.dumps({"op": "acquire", "lock": lock, "owner": owner, "lease": lease}).encode()


def release(lock, owner):
    """Return a command that releases ``lock``. The command's result is whether ``owner`` held the lock."""
    return json.dumps({"op": "release", "lock": lock, "owner": owner}).encode()


class Locks(FSM):
    """The correct state machine, without the bugs in buggy_locks.py.

    Each grant carries a fencing token that is higher than all earlier ones. The protected resource rejects
    any token lower than the highest it has seen, so an owner whose lease has expired can do no harm.
    """

    def __init__(self):
        self.held = {}  # lock -> [owner, token, expiry time in seconds]
        self.tokens = 0
        self.now = 0.0

    @staticmethod
    def draw_command(rng):
        """Return a random command for the simulator's clients to submit."""
        lock, owner = rng.choice(["door", "gate"]), rng.choice(["alice", "bob", "carol"])
        return (
            release(lock, owner) if rng.random() < 0.3 else acquire(lock, owner, lease=rng.choice([0.1, 1]))
        )

    def apply(self, log):
        self.advance_clock(log)
        self.expire()
        return self.execute(json.loads(log.data))

    def advance_clock(self, log):
        # Use the leader's timestamp, which is the same on every server. A new leader's clock may be behind,
        # so never move backward.
        self.now = max(self.now, log.appended_at / 1e9)

    def expire(self):
        self.held = {lock: held for lock, held in self.held.items() if held[2] > self.now}

    def execute(self, command):
        lock, owner = command["lock"], command["owner"]
        if command["op"] == "acquire":
            if lock in self.held:
                return None
            self.tokens += 1
            self.held[lock] = [owner, self.tokens, self.now + command["lease"]]
            return self.tokens
        if self.held.get(lock, [None])[0] != owner:
            return False
        del self.held[lock]
        return True

    def snapshot(self):
        return json.dumps([sorted(self.held.items()), self.tokens, self.now]).encode()

    def restore(self, source):
        held, self.tokens, self.now = json.loads(source.read())
        self.held = dict(held)
