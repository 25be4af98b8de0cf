"""The time and the random values of a command, which are derived from its log entry."""

from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import cached_property
from hashlib import sha256
from random import Random
from uuid import UUID

from ...errors import ConfigError
from ...log import Log

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


class CommandContext:
    """The time and the random values of the running command, as returned by ``command_context``.

    They are the same on every member and on every replay of the log. The random values are computed from the
    command, its time and its place in the log, which can be guessed, so do not use them as secrets.
    """

    def __init__(self, log: Log, clock: int = 0) -> None:
        """Create the context of ``log``. ``clock`` is the latest time that a command saw, in nanoseconds."""
        self._log = log
        self._clock = clock
        self._uuids = 0
        self._is_used = False  # Whether the command has called ``command_context``.
        self._cluster_version = 0  # The version whose rules apply. ``Bookkeeping.in_context`` sets it.

    @property
    def index(self) -> int:
        """The log index of the command. It is unique and increases."""
        return self._log.index

    @property
    def now(self) -> datetime:
        """The leader's time when it appended the command, in UTC.

        It is never earlier than the time that a previous command saw. If the leader's clock is behind that
        time, ``now`` stays at that time until the clock has caught up. The only exception is a time that is more
        than a minute ahead of the clocks of a quorum, which a leader with ``Sessions`` sets back.
        """
        self._clock = max(self._clock, self._log.appended_at)
        return _EPOCH + timedelta(microseconds=self._clock // 1000)

    @cached_property
    def random(self) -> Random:
        """A random number generator that is seeded from the log entry.

        Python keeps ``random()`` stable across its versions, but may change methods such as ``shuffle``.
        """
        return Random(int.from_bytes(self._hash(0)))

    def uuid4(self) -> UUID:
        """Return a version 4 UUID, and a different one on each call."""
        self._uuids += 1
        return UUID(bytes=self._hash(self._uuids)[:16], version=4)

    @cached_property
    def _seed(self) -> bytes:
        log = self._log
        return sha256(b"%d %d %d %b" % (log.index, log.term, log.appended_at, log.data)).digest()

    def _hash(self, counter: int) -> bytes:
        return sha256(b"%b%d" % (self._seed, counter)).digest()


current_context: ContextVar[CommandContext | None] = ContextVar("command_context", default=None)


def command_context() -> CommandContext:
    """Return the time and the random values for the ``@command`` or migration that is running.

    If the object belongs to no server, as in a unit test, they come from the local clock.

    Raises:
        ConfigError: No command is running, as in a query or in ``__init__``.
    """
    context = current_context.get()
    if context is None:
        raise ConfigError(
            "command_context() is available only while a @command or migrate() runs. A query may read the "
            "local clock instead"
        )
    context._is_used = True
    return context
