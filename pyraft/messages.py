"""The requests and responses of the Raft RPCs, which transports encode and decode.

Field names follow hashicorp/raft. Every request and response carries the sender's ID and address in an
``RpcHeader``. pyraft sends protocol version 3 and accepts versions 2 and 3.

See Figures 2 and 13 of the Raft paper, and sections 9.6 (pre-vote) and 3.10 (TimeoutNow) of the dissertation.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Self

from .configuration import Configuration
from .log import Log

PROTOCOL_VERSION = 3
OLDEST_ACCEPTED_PROTOCOL_VERSION = 2


@dataclass(frozen=True, slots=True)
class RpcHeader:
    """The sender's permanent ID, its address as listed in the configuration, and its protocol version."""

    id: str = ""
    addr: str = ""
    protocol_version: int = PROTOCOL_VERSION


OTHER_CLUSTER = RpcHeader("\0other cluster")
"""The header of a response that rejects a request from another cluster. No member can have this ID."""


class _Request:
    """The cluster ID and the generations that any request can carry.

    They are not dataclass fields, so a custom codec that sends only the fields leaves them out. That is allowed.
    """

    __slots__ = ("_cluster_id", "_generations")

    @property
    def cluster_id(self) -> bytes:
        """The identity of the sender's cluster, or ``b""``. A server of another cluster rejects the request."""
        return getattr(self, "_cluster_id", b"")

    def name_cluster(self, cluster_id: bytes) -> Self:
        """Set ``cluster_id`` in place and return this request. Copies and comparisons ignore the value."""
        object.__setattr__(self, "_cluster_id", cluster_id)
        return self

    @property
    def generations(self) -> bytes:
        """Which data directory of each server is the latest, as far as the sender knows. It may be ``b""``."""
        return getattr(self, "_generations", b"")

    def name_generations(self, generations: bytes) -> Self:
        """Set ``generations`` in place and return this request. Copies and comparisons ignore the value."""
        if generations:
            object.__setattr__(self, "_generations", generations)
        return self


ASKS_FOR_LEASE = 1
"""The ``lease`` value with which a leader requests a read lease.

A follower that grants the lease does not help to elect another leader until the lease expires.
"""
GIVES_LEASE_BACK = 2
"""The ``lease`` value with which a leader releases its read leases for the rest of its term."""


@dataclass(frozen=True, slots=True)
class AppendEntriesRequest(_Request):
    """A request to append entries after (``prev_log_entry``, ``prev_log_term``), or a heartbeat."""

    header: RpcHeader
    term: int
    prev_log_entry: int = 0
    prev_log_term: int = 0
    entries: Sequence[Log] = ()
    leader_commit_index: int = 0
    lineage: bytes = b""
    """Running checksums of the leader's log, including one at ``prev_log_entry``.

    The follower compares them with its own to detect a log that has diverged or belongs to another cluster.
    Only pyraft sends this field.
    """
    lease: int = 0
    """In a heartbeat, ASKS_FOR_LEASE, GIVES_LEASE_BACK or 0 for neither. Only pyraft sends this field."""
    outcomes: bytes = b""
    """In a heartbeat, a request for digests of the outcomes of applied commands, and the known mismatches.

    Members compare them to detect state machines that have diverged. In a request for term 0, which is a
    probe, the field is padding. Only pyraft sends this field.
    """

    @property
    def is_heartbeat(self) -> bool:
        """Whether this is a heartbeat as hashicorp/raft defines it: a term, but no entries or log position."""
        return (
            not self.entries
            and self.prev_log_entry == 0
            and self.prev_log_term == 0
            and self.leader_commit_index == 0
            and self.term != 0
        )


@dataclass(frozen=True, slots=True)
class AppendEntriesResponse:
    """A follower's response to an ``AppendEntriesRequest``.

    Only pyraft sends ``hint_index``, ``hint_term``, ``foreign``, ``promised_ms``, ``awaits_commit`` and
    ``outcomes``.

    Attributes:
        last_log: The follower's last log index, as a hint for where to retry.
        success: Whether the follower accepted the request.
        no_retry_backoff: Whether the leader should retry immediately, because the request failed only on a
            log mismatch.
        hint_index: The highest index at which the two logs can match, or 0 for no hint. A value beyond the
            request's previous entry is the end of the follower's snapshot, before which the follower has no
            entries to compare. In response to a heartbeat, it is the first entry that the follower does not
            know to be committed.
        hint_term: The term that goes with ``hint_index``.
        foreign: Whether the follower's log has a different history from the leader's, so that the follower
            accepts no entries.
        promised_ms: The length of the granted read lease: the milliseconds after the request during which the
            follower will not help to elect another leader. It is set only if the leader requested a lease.
        awaits_commit: Whether callers on the follower are waiting for new entries to be applied, so that the
            leader should send each new commit index immediately. It is not set in response to a heartbeat.
        outcomes: The digests that the request's ``outcomes`` asked for.
    """

    header: RpcHeader
    term: int
    last_log: int = 0
    success: bool = False
    no_retry_backoff: bool = False
    hint_index: int = 0
    hint_term: int = 0
    foreign: bool = False
    promised_ms: int = 0
    awaits_commit: bool = False
    outcomes: bytes = b""


@dataclass(frozen=True, slots=True)
class RequestVoteRequest(_Request):
    """A candidate's request for a vote (§5.2)."""

    header: RpcHeader
    term: int
    last_log_index: int
    last_log_term: int
    leadership_transfer: bool = False
    lineage: bytes = b""
    """Checksums of the candidate's log, as in ``AppendEntriesRequest``."""


@dataclass(frozen=True, slots=True)
class RequestVoteResponse:
    """A server's response to a vote request."""

    header: RpcHeader
    term: int
    granted: bool = False


@dataclass(frozen=True, slots=True)
class RequestPreVoteRequest(_Request):
    """A request that asks whether the receiver would vote for the sender in ``term``.

    Neither server changes its term. ``lineage`` holds checksums of the sender's log, as in
    ``AppendEntriesRequest``.
    """

    header: RpcHeader
    term: int
    last_log_index: int
    last_log_term: int
    lineage: bytes = b""


@dataclass(frozen=True, slots=True)
class RequestPreVoteResponse:
    """A server's response to a pre-vote request. Granting it does not commit the server to vote."""

    header: RpcHeader
    term: int
    granted: bool = False


@dataclass(frozen=True, slots=True)
class TimeoutNowRequest(_Request):
    """A request to start an election immediately, sent during a leadership transfer.

    ``term`` is the sender's term, or 0 if the sender is a hashicorp/raft server, which does not send it.
    """

    header: RpcHeader
    term: int = 0


@dataclass(frozen=True, slots=True)
class TimeoutNowResponse:
    """The acknowledgment of a request to start an election immediately."""

    header: RpcHeader


@dataclass(frozen=True, slots=True)
class StandingRequest(_Request):
    """A request for a peer's "standing": its term, log position and configuration.

    A server with an empty data directory sends it during discovery, before it may vote. This RPC is a pyraft
    extension that hashicorp/raft does not implement.
    """

    header: RpcHeader = field(default_factory=RpcHeader)
    first_members: Configuration = Configuration()
    """The initial configuration with which the sender would bootstrap a cluster."""


@dataclass(frozen=True, slots=True)
class StandingResponse:
    """The term, last log index and latest configuration that the responding server has on disk."""

    header: RpcHeader
    term: int
    last_log: int
    configuration: Configuration = Configuration()
    first_members: Configuration = Configuration()
    """The initial configuration with which the responder would bootstrap a cluster, if it has no state."""


@dataclass(frozen=True, slots=True)
class ReadIndexRequest(_Request):
    """A request to the leader for the index that the sender must apply before it serves a linearizable read.

    ``term`` is the term in which the sender was following the receiver after the read began, or 0. This RPC is a
    pyraft extension that hashicorp/raft does not implement.
    """

    header: RpcHeader
    term: int = 0


@dataclass(frozen=True, slots=True)
class ReadIndexResponse:
    """The read index, which was committed when the leader of ``term`` confirmed its leadership."""

    header: RpcHeader
    term: int
    index: int


@dataclass(frozen=True, slots=True)
class AskRequest(_Request):
    """An application-defined request sent with ``Raft.ask``. pyraft does not interpret it.

    Delivery is at most once, so a transport must never retry it. This RPC is a pyraft extension that
    hashicorp/raft does not implement.

    Attributes:
        to: The ID of the intended receiver; any other server rejects the request. An empty ID matches any
            server.
        data: The payload. An empty payload only checks that the server responds.
    """

    header: RpcHeader
    to: str
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class AskResponse:
    """The application's response in ``data``, or in ``refusal`` the reason why its handler was not called."""

    header: RpcHeader
    data: bytes = b""
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class InstallSnapshotRequest(_Request):
    """The header of a snapshot stream, which is followed by ``size`` bytes of data.

    The snapshot covers all entries up to (``last_log_index``, ``last_log_term``). ``configuration`` is the
    membership at that point, and ``configuration_index`` is the index of its entry.
    """

    header: RpcHeader
    term: int
    last_log_index: int
    last_log_term: int
    configuration: Configuration
    configuration_index: int
    size: int
    snapshot_version: int = 1
    lineage: bytes = b""
    """Checksums of the log that the snapshot replaces, as in ``AppendEntriesRequest``."""
    checksum: bytes = b""
    """The checksum that the receiver compares before it keeps the snapshot. Empty if the sender has none."""


@dataclass(frozen=True, slots=True)
class SnapshotChunk:
    """The next piece of data in a snapshot stream."""

    data: bytes


@dataclass(frozen=True, slots=True)
class InstallSnapshotResponse:
    """A follower's response to a snapshot stream.

    Attributes:
        success: Whether the follower stored the snapshot or did not need it.
        foreign: Whether the follower's log has a different history from the leader's.
    """

    header: RpcHeader
    term: int
    success: bool = False
    foreign: bool = False


Request = (
    AppendEntriesRequest
    | RequestVoteRequest
    | RequestPreVoteRequest
    | TimeoutNowRequest
    | StandingRequest
    | ReadIndexRequest
    | AskRequest
)
"""Any request that consists of a single message. InstallSnapshot is excluded because it is a stream."""
Response = (
    AppendEntriesResponse
    | RequestVoteResponse
    | RequestPreVoteResponse
    | TimeoutNowResponse
    | StandingResponse
    | ReadIndexResponse
    | AskResponse
)
AnyRequest = Request | InstallSnapshotRequest
AnyResponse = Response | InstallSnapshotResponse


UNEXPECTED_TEXT = "unexpected command"
"""The error for an unknown request. It must match that of hashicorp/raft."""
