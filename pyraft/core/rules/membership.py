"""Rules for tracking the active configuration and for changing cluster membership.

A configuration takes effect as soon as it is appended to the log. Each change adds or removes at most one
voter, so every quorum of the old configuration intersects every quorum of the new one, and two leaders cannot
be elected in the same term.

Source: dissertation §4.1 (single-server changes). Joint consensus (§4.3) is not implemented.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum

from ..._util.addresses import display_name
from ...configuration import Configuration, Server, Suffrage, check_configuration
from ...errors import ConfigError, QuorumLossError


@dataclass(frozen=True, slots=True)
class Configurations:
    """The latest configuration in the log, and the latest one known to be committed."""

    latest: Configuration = Configuration()
    latest_index: int = 0
    committed: Configuration = Configuration()
    committed_index: int = 0

    def with_appended(self, configuration: Configuration, index: int) -> Configurations:
        """Return the state after a configuration entry is appended at ``index``.

        The new configuration takes effect immediately. The previous one must be committed, because a leader
        does not append a change while another is uncommitted (§4.1).
        """
        return Configurations(configuration, index, self.latest, self.latest_index)

    def with_commit(self, commit_index: int) -> Configurations:
        """Return the state after the log is committed up to ``commit_index``."""
        if self.committed_index < self.latest_index <= commit_index:
            return Configurations(self.latest, self.latest_index, self.latest, self.latest_index)
        return self

    @classmethod
    def from_snapshot(cls, configuration: Configuration, index: int) -> Configurations:
        """Return the state for a snapshot's configuration, which is always committed."""
        return cls(configuration, index, configuration, index)

    def with_snapshot(self, configuration: Configuration, index: int) -> Configurations:
        """Return the state after a snapshot replaces a prefix of the log and later entries are kept.

        ``configuration`` is the snapshot's, and ``index`` is that of its configuration entry.
        """
        if self.latest_index <= index:
            return Configurations.from_snapshot(configuration, index)
        if self.committed_index <= index:
            return Configurations(self.latest, self.latest_index, configuration, index)
        return self

    def with_truncation(self, first_dropped: int) -> Configurations:
        """Return the state after the log is truncated from ``first_dropped`` on.

        If the latest configuration is truncated, the committed one takes effect again (§4.1).
        """
        if self.latest_index >= first_dropped:
            return Configurations(self.committed, self.committed_index, self.committed, self.committed_index)
        return self


class Change(Enum):
    """The kind of a membership change. Each value is the name of the corresponding ``Raft`` method."""

    ADD_VOTER = "add_voter"
    ADD_NONVOTER = "add_nonvoter"
    DEMOTE_VOTER = "demote_voter"
    REMOVE_SERVER = "remove_server"


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """A requested membership change.

    If ``prev_index`` is not 0, the change applies only if the latest configuration has that log index.
    """

    kind: Change
    id: str
    address: str = ""
    prev_index: int = 0
    force: bool = False
    """Append the change even if the remaining voters that are reachable are not a quorum."""
    fail_fast: bool = False
    """Do not wait for a response from a voter that has already been silent for an election timeout."""

    def __str__(self) -> str:
        address_argument = f", {self.address!r}" if self.address else ""
        # demote_voter() takes no address. The HTTP server demotes with an address when it is asked to add a
        # non-voter, so name the call that the user made.
        kind = Change.ADD_NONVOTER if address_argument and self.kind is Change.DEMOTE_VOTER else self.kind
        return f"{kind.value}({self.id!r}{address_argument})"


def next_configuration(current: Configuration, index: int, change: MembershipChange) -> Configuration:
    """Return the configuration that results from applying ``change``.

    Args:
        current: The latest configuration.
        index: The log index of ``current``.

    Raises:
        ConfigError: If the change is invalid or its ``prev_index`` is stale.
    """
    if change.prev_index and change.prev_index != index:
        raise ConfigError(
            f"{change}: configuration changed since {change.prev_index} (latest is {index}). Read it again "
            "with get_configuration(), and retry with its index if the change is still needed"
        )
    servers = _apply_change(current, change)
    try:
        after = Configuration(servers)
        check_configuration(after)
    except ConfigError as error:
        raise ConfigError(f"{change} would result in an invalid configuration: {error}") from None
    return after


def needs_quorum_probe(
    current: Configuration, after: Configuration, change: MembershipChange, *, has_responded: bool
) -> bool:
    """Return whether the leader must reach a quorum of ``after`` before it appends ``change``.

    Args:
        has_responded: Whether the server being changed has just responded at its address in ``after``.
    """
    if change.force:
        return False
    if len(after.voters) < len(current.voters):
        return True
    if has_responded or after.voters == current.voters:
        return False
    # The change adds, promotes or moves a voter. With two voters, a quorum needs that very server. The operator may
    # have to change the configuration first and start the server afterward, so only a promotion is probed then.
    is_promotion = current.find(change.id) is not None and not current.is_voter(change.id)
    return is_promotion or len(after.voters) > 2


def quorum_loss(
    change: MembershipChange, after: Configuration, unreachable: Sequence[str]
) -> QuorumLossError:
    """Return the error for a change that needs the ``unreachable`` voters for a quorum of ``after``."""
    remaining = ", ".join([display_name(voter.id) for voter in after.voters])
    missing = ", ".join([display_name(id) for id in unreachable])
    if after.is_voter(change.id):
        return QuorumLossError(
            f"{change} was rejected: the cluster would lose quorum (voters: {remaining}; unreachable: "
            f"{missing}). Nothing was changed. Check the address, and first restart the unreachable "
            "servers or remove those that are permanently gone"
        )
    verb = "remove" if change.kind is Change.REMOVE_SERVER else "demote"
    return QuorumLossError(
        f"cannot {verb} voter {display_name(change.id)}: the cluster would lose quorum (remaining voters: "
        f"{remaining}; unreachable: {missing}). Nothing was changed. Restart {missing}, or call "
        f"remove_server({unreachable[0]!r}) first"
    )


def _apply_change(current: Configuration, change: MembershipChange) -> tuple[Server, ...]:
    member = current.find(change.id)
    if change.kind is Change.ADD_VOTER:
        return _with_server(current, Server(change.id, change.address))
    if change.kind is Change.ADD_NONVOTER:
        # An existing voter stays a voter; the call then only changes its address.
        suffrage = member.suffrage if member is not None else Suffrage.NONVOTER
        return _with_server(current, Server(change.id, change.address, suffrage))
    if member is None:
        members = ", ".join(server.id for server in current.servers)
        raise ConfigError(f"{change}: there is no server {change.id!r}; the members are {members}")
    if change.kind is Change.DEMOTE_VOTER:
        return _with_server(current, Server(change.id, change.address or member.address, Suffrage.NONVOTER))
    return tuple(server for server in current.servers if server.id != change.id)


def _with_server(current: Configuration, changed: Server) -> tuple[Server, ...]:
    if current.find(changed.id) is None:
        return (*current.servers, changed)
    return tuple(changed if server.id == changed.id else server for server in current.servers)
