"""The record of the clients' requests and results. All times are true virtual times."""

from dataclasses import dataclass, field
from math import inf
from typing import Any

PREFIX = "k/"
"""The prefix of the keys that the clients write, read and watch."""
LOCKS = {"lock": 1, "semaphore": 2, "quiet lock": 1}
"""The number of slots of each lock."""
QUEUE = "queue"
JOBS = "jobs"
"""The queue whose items have delays and limits. Using it raises the cluster version to 3."""
DENIAL = "a fault revoked the client's access"
"""The text of an injected denial of access, which a client reports as a ``ConfigError``."""

Keys = dict[str, tuple[bytes, int]]
"""The value and the revision of each key."""


@dataclass
class Write:
    """A command that changes keys or adds a queue item. No two writes have the same ``command``."""

    client: str
    command: bytes
    called: float
    ttl: float = 0.0
    returned: float = inf
    result: Any = None
    error: BaseException | None = None


@dataclass
class Read:
    """A successful read of one key, or of all keys if ``key`` is None."""

    client: str
    key: str | None
    max_age: float
    called: float
    returned: float
    found: Keys


@dataclass
class TtlRead:
    """The remaining TTL that a read reported for a revision of a key."""

    client: str
    key: str
    revision: int
    ttl: float | None
    returned: float


@dataclass
class View:
    """The keys according to a watch, after it has delivered a batch.

    Attributes:
        started: The time at which the watch started without a cursor.
    """

    client: str
    started: float
    returned: float
    found: Keys


@dataclass
class Holding:
    """A period in which a client was entitled to rely on a lock or a queue item.

    Attributes:
        item: The queue item, or None for a lock.
        ttl: The TTL of the client's session.
        clock_rate: The speed of the client's clock.
        promised: The latest time up to which ``Hold.remaining`` has guaranteed the grant.
        given_up: The time at which the client released the grant or was notified of its loss.
        acked: The time at which the client called ``Job.done``.
        is_ack_confirmed: Whether that call succeeded.
    """

    client: str
    name: str
    item: bytes | None
    token: int
    ttl: float
    clock_rate: float
    start: float
    promised: float = -inf
    given_up: float = inf
    acked: float = inf
    is_ack_confirmed: bool = False

    @property
    def end(self) -> float:
        """The end of the period."""
        return min(self.promised, self.given_up)


@dataclass
class SessionPromise:
    """A time up to which a client was entitled to rely on its session.

    Attributes:
        ttl: The exact TTL, which distinguishes sessions with the same ID.
        clock_rate: The speed of the clock that measures the promise.
        served: The time at which a server sent the response on which the promise is based.
    """

    client: str
    session: int
    ttl: float
    clock_rate: float
    served: float
    until: float


@dataclass
class History:
    """The records of all clients. The writes are in the order of submission."""

    writes: list[Write] = field(default_factory=list)
    reads: list[Read] = field(default_factory=list)
    ttl_reads: list[TtlRead] = field(default_factory=list)
    views: list[View] = field(default_factory=list)
    holdings: list[Holding] = field(default_factory=list)
    promises: list[SessionPromise] = field(default_factory=list)
    unseen_writes: list[tuple[Write, float]] = field(default_factory=list)
    """The acknowledged writes that their own mapping did not show, each with the time of the read."""
    jobs: list[bytes] = field(default_factory=list)  # The items whose put into ``JOBS`` was acknowledged.

    def __len__(self) -> int:
        return len(self.writes) + len(self.reads) + len(self.views) + len(self.holdings)
