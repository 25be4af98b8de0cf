"""A simulated cluster for scripts that interrupt a user restore, and the means to hold an operation in a phase."""

from fnmatch import fnmatchcase
from functools import partial

from pyraft import Sessions
from pyraft.testing import Violation
from pyraft.testing.sim_kv import KvFsm, encode_command, kv_inside, on_disk_with_sessions
from tests.support.write_scripts import WriteScript

TIMEOUT = 1.0
"""The heartbeat, election and lease timeout."""
STATE_MACHINES = {"plain": KvFsm, "sessions": lambda: Sessions(KvFsm()), "on_disk": on_disk_with_sessions}
OLD_STATE = {"old": "1"}

_SPIN_SECONDS, _SPIN_STEPS = 0.02, 15_000  # A step takes a virtual microsecond.


def state_of(server):
    return dict(kv_inside(server.fsm).data)


class RestoreScript(WriteScript):
    """Three members that n1 leads, with ``OLD_STATE``. It fails if a loop spins or a member needs a rebuild."""

    def __init__(self, fsm="plain", voters=3, **settings):
        self._may_rebuild = False
        super().__init__(3, TIMEOUT, True, STATE_MACHINES[fsm], **settings)
        self.n1, self.n2, self.n3 = self.servers.values()
        self._watch_for_spin(self.scheduler.steps)
        for id in list(self.servers)[voters:]:
            self.n1.raft.demote_voter(id).result(5)
        self.put("old", "1")

    def put(self, key, value):
        self.leader().raft.apply(encode_command(key, ("put", value))).result(5)

    def _start(self, server):
        # With the occasional long delay, an operation would not reach its phase in time.
        server.disk.draw_snapshot_create_time = lambda: 0.001
        super()._start(server)

    def _watch_for_spin(self, earlier_steps):
        steps = self.scheduler.steps
        if steps - earlier_steps > _SPIN_STEPS:
            self.scheduler.fail(Violation("rest", f"a loop spins on {self.scheduler.current.name}"))
        self.scheduler.call_at(self.now + _SPIN_SECONDS, partial(self._watch_for_spin, steps))

    @property
    def commit_index(self):
        return len(self.checker.committed) - 1

    @property
    def restore_indexes(self):
        """The indexes of the restores that a leader has made durable, and thus cannot undo."""
        return [index for index, _ in self.checker.restores._states]

    def excuse_uncommitted_restore(self):
        """Allow rebuilds if a restore is now durable but uncommitted. Call this just before the leader fails."""
        self._may_rebuild |= any(index >= self.commit_index for index in self.restore_indexes)

    def wipe(self, server, **options):
        """Rebuild a member if that is excused. The final checks would otherwise do so silently."""
        assert self._may_rebuild, f"{server.id} needs a rebuild\n{self.describe()}"
        server.asks = self.checker.members
        super().wipe(server, **options)

    def crash(self, server, power_loss=False):
        super().crash(server, power_loss)
        for rule in self._rules:
            rule.held = [(receiver, deliver) for receiver, deliver in rule.held if receiver is not server]

    def release(self, rule):
        """End ``rule`` and deliver its messages, but let no time pass, so that two releases can race."""
        self._rules.remove(rule)
        for server, deliver in rule.held:
            self.scheduler.spawn("late", deliver, server.group)


class Holds:
    """Threads and requests that are held until ``release`` is called.

    Attributes:
        is_blocking: Whether a thread has reached the call that was given to ``before`` or ``after``.
    """

    def __init__(self, script):
        self._script, self._scheduler = script, script.scheduler
        self._releases = []
        self.is_blocking = self._is_released = False

    def threads(self, pattern):
        """Hold the threads whose names contain a glob pattern."""
        self._hold(lambda task: fnmatchcase(task.name, f"*{pattern}*"))

    def requests(self, kind, dst=None):
        """Hold the matching requests to ``dst``, or to any server, and return the rule."""
        rule = self._script.intercept("hold request", kind, dst=dst)
        self._releases.append(partial(self._script.release, rule))
        return rule

    def before(self, owner, method, when=lambda *args: True):
        """Hold a thread that calls a method with arguments that satisfy ``when``."""
        original = getattr(owner, method)

        def block_and_call(*args):
            if when(*args):
                self._block()
            return original(*args)

        setattr(owner, method, block_and_call)

    def after(self, owner, method):
        """Hold a thread that is about to return from a method."""
        original = getattr(owner, method)

        def call_and_block(*args):
            result = original(*args)
            self._block()
            return result

        setattr(owner, method, call_and_block)

    def at_disk_point(self, server, point, thread):
        """Hold a thread of ``server`` at one of the points of ``SimCluster.crash_at``."""

        def is_there(reached):
            return reached == point and self._scheduler.current.name.endswith(thread)

        self.before(server.disk, "pass_point", is_there)

    def release(self):
        self._is_released = True
        while self._releases:
            self._releases.pop()()

    def _hold(self, matches):
        self._scheduler.hold(matches, matches)
        self._releases.append(partial(self._scheduler.unhold, matches))

    def _block(self):
        if not self._is_released:
            self.is_blocking, current = True, self._scheduler.current
            self._hold(lambda task: task is current)
            self._scheduler.sleep(0)
