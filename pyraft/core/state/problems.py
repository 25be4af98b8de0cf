"""Diagnostics for operators. Nothing in this module affects Raft's decisions.

``Problems`` collects the current problems of one server, such as unreachable peers and the reasons why there
is no leader. The log, ``Raft.status()`` and the timeout error of a wait for a leader all report from it.

``register_fsm`` detects an FSM object that is shared between servers or reused after a restart. A server
replays its log at startup, so such an FSM receives commands twice. This is a warning rather than an error,
because the application may have reset the object or its commands may be idempotent.

``startup_warnings`` compares a server's settings with its stored configuration, which takes precedence. The
stored configuration may lag behind the cluster, so each message must also be accurate if the suggested change
has already been made.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

from ..._addresses import shown
from ..._advice import NO_CLUSTER_HINT, OTHER_TRANSPORT_HINT
from ...configuration import Configuration, Server, Suffrage
from ...fsm import FSM
from ...transport.base import PossibleProtocolMismatchError, WrongServerError
from .node_state import NodeState, RaftState

LASTING = 5.0
"""Seconds that a problem must persist before it is logged. Restarts and elections normally take less."""
_SAY_SO_EVERY = 60.0
# Seconds for which a response that revealed a wrong server or a foreign log stays relevant.
_WORD_COUNTS = 10.0
# These texts come from gRPC and OpenSSL. They must be matched because gRPC uses one status code for all of them.
_PROTOCOL_MISMATCH_TEXTS = ("WRONG_VERSION", "Tls handshake", "Ssl handshake", "HTTP/2", "Socket closed")
_ADVICE_BY_TEXT = {
    "timed out before receiving SETTINGS frame": (
        "The process accepts connections but does not respond; check whether it is paused or short of CPU time"
    ),
    "certificate has expired": (
        "Replace the peer's certificate, which is reloaded without a restart, or correct this server's clock"
    ),
    "certificate is not yet valid": "Check the clocks of this server and of the certificate's issuer",
}
_LONGEST = 1000  # The maximum number of characters kept from an error message.
_NOTES_EVERY = 24 * 60 * 60.0
_REMOVED = "if it was removed intentionally, shut it down permanently; otherwise "


class Missing(NamedTuple):
    """A peer whose latest request failed, with the time of the first failure and the latest reason."""

    peer: Server
    since: float
    why: str
    stranger_at: float | None = None  # When a different server last responded at the peer's address.

    def tell(self, now: float) -> str:
        seconds = max(now - self.since, 0)
        return (
            f"{shown(self.peer.id)} ({shown(self.peer.address)}) has been unreachable for {seconds:.0f} s: "
            f"{self.why}"
        )


class Problems:
    """The current problems of one server. Methods may be called from any thread unless noted otherwise.

    Attributes:
        first_members: The initial configuration given at startup, or an empty one.
    """

    def __init__(
        self,
        state: NodeState,
        address: str,
        now: Callable[[], float],
        warn: Callable[[str], None],
        of_transport: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Start with no problems recorded.

        Args:
            address: The address at which peers reach this server.
            warn: Logs a warning.
            transport_problems: Returns the problems that the transport reports.
        """
        self.first_members = Configuration()
        self._state = state
        self._address = address
        self._now = now
        self._warn = warn
        self._of_transport = of_transport
        self._missing: dict[tuple[str, str], Missing] = {}  # Keyed by peer ID and request kind.
        self._notes: dict[str, str] = {}
        # The message and the time at which it was recorded, by peer ID.
        self._other_logs: dict[str, tuple[str, float]] = {}
        # A peer and the configuration that it reported, which excludes this server.
        self._elsewhere: tuple[str, Configuration] | None = None
        self._leaderless_since: float | None = (
            # The time of the first check that found no leader. The last contact time would also count a pause
            # of the process.
            None
        )
        self._say_at = 0.0
        self._said: dict[str, float] = {}  # When each message may be logged again.
        self._said_missing: set[str] = set()

    # -- Recording --

    def missed(self, peer: Server, error: BaseException, tried: str = "") -> None:
        """Record that a request to ``peer`` failed with ``error``.

        Args:
            kind: The kind of request. Kinds are tracked separately, because one may fail while another
                succeeds.
        """
        known = self._missing.get((peer.id, tried))
        since = known.since if known is not None and known.peer.address == peer.address else self._now()
        now, is_stranger = self._now(), isinstance(error, WrongServerError)
        lately = known is not None and known.peer == peer and now - (known.stranger_at or -inf) < _WORD_COUNTS
        if lately and not is_stranger:
            # Connections to a wrong server are closed. Do not let the resulting errors hide the cause.
            return
        why = in_plain_words(error, peer.id, peer.address)
        self._missing[peer.id, tried] = Missing(peer, since, why, now if is_stranger else None)

    def reached(self, peer_id: str, tried: str = "") -> None:
        """Record that a request to the peer succeeded."""
        if self._missing:
            self._missing.pop((peer_id, tried), None)

    def forget(self, tried: str) -> None:
        """Discard the failures of a kind of request that is no longer sent."""
        for id, kind in list(self._missing):
            if kind == tried:
                self._missing.pop((id, kind), None)

    def led_by_another(self) -> None:
        """Discard the problems with peers, because another server is now the leader and monitors them."""
        self._missing.clear()
        self._other_logs.clear()
        self._elsewhere = None
        # The leader has reached this server, so there is no duplicate at its address.
        self._notes.pop("double", None)

    def heard_of_cluster(self, peer_id: str, members: Configuration) -> None:
        """Record the configuration that ``peer_id`` reported, if it excludes this server."""
        if members.servers and members.find(self._state.server_id) is None:
            self._elsewhere = (peer_id, members)

    def has_another_log(self, peer_id: str, text: str | None) -> None:
        """Record the message about a peer's foreign log, or clear it if ``text`` is None."""
        if text is not None:
            self._other_logs[peer_id] = text, self._now()
        elif self._other_logs:
            self._other_logs.pop(peer_id, None)

    def note(self, topic: str, text: str | None) -> None:
        """Set the problem for ``topic``, or clear it if ``text`` is None.

        The problem is logged at the next check, and then once a day while it lasts.
        """
        if text is None:
            self._notes.pop(topic, None)
        else:
            self._notes[topic] = text

    # -- Reporting --

    def why_missing(self, peer_id: str) -> str | None:
        """Return the reason why requests to the peer are failing, or None if they are not."""
        for missing in list(self._missing.values()):
            if missing.peer.id == peer_id:
                return missing.why
        return None

    def stranger_at(self, peer: Server) -> str | None:
        """Return the error message if a different server responds at the address of ``peer``, or None."""
        for missing in list(self._missing.values()):
            if missing.peer.id == peer.id and missing.peer.address == peer.address and missing.stranger_at:
                return missing.why
        return None

    def tell(self) -> tuple[str, ...]:
        """Return a message for each current problem."""
        texts = [*list(self._notes.values()), *self._of_transport()]
        state = self._state
        if state.role is RaftState.SHUTDOWN:
            return tuple(texts)
        if state.is_alone:
            texts += alone_beside(state.server_id, state.configuration, self.first_members)
        others = self._texts_of_other_logs()
        texts += others.values()
        if state.role is not RaftState.LEADER and state.leader is None:
            texts += self._why_not_led()
        now = self._now()
        missing = [one.tell(now) for one in self._missing_peers() if one.peer.id not in others]
        return (*texts, *missing)

    def unreachable(self) -> dict[str, str]:
        """Return the message for each unreachable member, by server id."""
        now = self._now()
        return {missing.peer.id: missing.tell(now) for missing in self._missing_peers()}

    def why_no_leader(self) -> str:
        """Return the current problems as one message for a caller that is waiting for a leader. Never empty."""
        voters = _names(self._state.configuration.voters)
        return (
            "; ".join(self.tell())
            or f"check that a quorum of the voters ({voters}) is running and that they can reach each other"
        )

    def _texts_of_other_logs(self) -> dict[str, str]:
        """Return the foreign log messages for members, and for non-members that made contact recently."""
        lately, members = self._now() - _WORD_COUNTS, self._state.configuration
        found = list(self._other_logs.items())
        return {id: text for id, (text, at) in found if at >= lately or members.find(id) is not None}

    def _missing_peers(self) -> list[Missing]:
        """Return one record for each unreachable member, starting with the longest outage."""
        members = self._state.configuration
        by_id: dict[str, Missing] = {}
        for missing in sorted(list(self._missing.values()), key=lambda one: one.since):
            if not members.servers or members.find(missing.peer.id) is not None:
                by_id.setdefault(missing.peer.id, missing)
        return list(by_id.values())

    def _why_not_led(self) -> list[str]:
        state = self._state
        id, members = state.server_id, state.configuration
        join = f"call add_voter({id!r}, {self._address!r}) on its leader"
        if self._elsewhere is not None:
            who, others = self._elsewhere
            cluster = f"{shown(who)} belongs to a cluster ({_names(others.servers)})"
            is_new = not members.servers
            return [f"{cluster} that does not include {shown(id)}: {'' if is_new else _REMOVED}{join}"]
        if "arrival" in self._notes:
            return []
        if not members.servers:
            return [f"this server has no cluster configuration: {NO_CLUSTER_HINT}"]
        own = members.find(id)
        if own is None:
            names = _names(members.servers)
            return [f"this server is no longer a member of its cluster ({names}): {_REMOVED}{join}"]
        # The duplicate ID message already covers this.
        if own.address != self._address and "double" not in self._notes:
            return [looked_for_elsewhere(own, self._address), *self._why_no_leader_among(members)]
        return self._why_no_leader_among(members)

    def _why_no_leader_among(self, members: Configuration) -> list[str]:
        """Return the reasons why a server that belongs to ``members`` has no leader."""
        state = self._state
        if state.ballot.newborn is not None:
            return [
                "this server started with an empty disk and will not vote or campaign until a leader has "
                "brought it up to date"
            ]
        if not state.may_be_needed:
            return [
                f"this server is a non-voter and is waiting for the voters ({_names(members.voters)}) to "
                "elect a leader"
            ]
        return self._why_no_majority(members)

    def _why_no_majority(self, members: Configuration) -> list[str]:
        voters = members.voters
        missing = {one.peer.id for one in self._missing_peers()}
        there, needed = sum(voter.id not in missing for voter in voters), len(voters) // 2 + 1
        if there >= needed:
            return []
        return [
            f"a quorum requires {needed} of the voters ({_names(voters)}), but this server can reach only "
            f"{there}"
        ]

    # -- Periodic logging (main thread) --

    def leaderless_s(self, now: float) -> float:
        """Return the seconds since a periodic check first found no leader, or 0 if there is one."""
        return 0.0 if self._leaderless_since is None else now - self._leaderless_since

    def say(self, now: float) -> None:
        """Log the problems that have persisted. A missing leader is logged again once a minute."""
        self._say_notes(now)
        state = self._state
        is_led = state.leader is not None and now - (state.last_contact or 0.0) < LASTING
        if state.role is RaftState.LEADER or is_led:
            self._leaderless_since = None
            self._say_at = 0.0
            if state.role is RaftState.LEADER:
                self._say_who_is_missing(now)
            return
        if self._leaderless_since is None:
            self._leaderless_since = now
        silent_s = self.leaderless_s(now)
        patience = _SAY_SO_EVERY if self._waits_to_be_added() else LASTING
        if silent_s >= patience and now >= self._say_at:
            self._say_at = now + _SAY_SO_EVERY
            self._warn(f"no leader for {silent_s:.0f} s: {self.why_no_leader()}")

    def _waits_to_be_added(self) -> bool:
        """Return whether this is a new server without a configuration, which is expected to have no leader
        yet.
        """
        return self._state.has_just_come and not self._notes and self._elsewhere is None

    def _say_who_is_missing(self, now: float) -> None:
        lasting = {one.peer.id: one for one in self._missing_peers() if now - one.since >= LASTING}
        new = [one.tell(now) for id, one in lasting.items() if id not in self._said_missing]
        self._said_missing = set(lasting)
        if new:
            self._warn("; ".join(new))

    def _say_notes(self, now: float) -> None:
        texts = [text for topic, text in list(self._notes.items()) if topic != "arrival"]
        for text in (*texts, *self._of_transport()):
            if now >= self._said.get(text, 0.0):
                self._said[text] = now + _NOTES_EVERY
                self._warn(text)


def in_plain_words(error: BaseException | str, id: str, address: str) -> str:
    """Return the reason why a request to a peer failed, followed by advice if the cause is recognized.

    Args:
        error: The transport's exception, or only its message if it occurred on another server.
    """
    causes = [] if isinstance(error, str) else _causes(error)
    text = error if isinstance(error, str) else str(error) or repr(error)
    reason = text.partition(f" to {id} at {address}: ")[2] or text  # The caller already names the peer.
    check_running = f"Check that {shown(id)} is running; if it exited, see the end of its log"
    if "Connection refused" in reason:  # The OS error. The text that gRPC wraps it in adds nothing.
        return f"connection refused. {check_running}"
    if any(isinstance(cause, ConnectionRefusedError) for cause in causes):
        return f"{_one_line(reason)}. {check_running}"
    for external_text, advice in _ADVICE_BY_TEXT.items():
        if external_text in reason:
            return f"{_one_line(reason)}. {advice}"
    if any(isinstance(cause, PossibleProtocolMismatchError) for cause in causes) or any(
        external_text in reason for external_text in _PROTOCOL_MISMATCH_TEXTS
    ):
        return f"{_one_line(reason)} ({OTHER_TRANSPORT_HINT}, or only one side uses TLS)"
    return _one_line(reason)


def _causes(error: BaseException) -> list[BaseException]:
    """Return ``error`` and the chain of its explicit causes."""
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and cause not in chain:
        chain.append(cause)
    return chain


def _one_line(text: str) -> str:
    """Truncate ``text`` and escape control characters, so that a remote response cannot forge log lines."""
    text = text[:_LONGEST]
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def _names(servers: Iterable[Server]) -> str:
    return ", ".join(shown(server.id) for server in servers)


class User(Protocol):
    """A server that uses an FSM.

    It keeps the FSM alive, so the FSM's ``id()`` cannot be reused while the server is registered.
    """

    @property
    def id(self) -> str:
        """The server's ID."""


# Keyed by id(), because an FSM may be unhashable.
_users: WeakValueDictionary[int, User] = WeakValueDictionary()
_changed: WeakValueDictionary[int, FSM] = WeakValueDictionary()


def begin(fsm: FSM, server: User, is_restored: bool) -> str:
    """Register ``server`` as the user of ``fsm``, and return a warning if the FSM is shared or reused, or "".

    Args:
        is_restored: Whether a snapshot has replaced the FSM's previous state.
    """
    fsm = _innermost(fsm)
    user = _users.setdefault(id(fsm), server)
    if user is not server and _has_state(fsm):
        return (
            f"the state machine {_name(fsm)} is also in use by server {user.id!r} and will receive the "
            "commands of both servers. Create a separate instance for each server"
        )
    if _changed.get(id(fsm)) is fsm and not is_restored and _has_state(fsm):
        return (
            f"the state machine {_name(fsm)} still holds the state of a stopped server and will receive its "
            "commands again. Create a new instance for each start, as in Raft.open(..., "
            f"fsm={type(fsm).__name__}(...))"
        )
    return ""


def end(fsm: FSM, server: User, is_changed: bool) -> None:
    """Record that ``server`` has stopped using ``fsm``.

    Args:
        is_changed: Whether the server modified the FSM's state.
    """
    fsm = _innermost(fsm)
    if _users.get(id(fsm)) is server:
        del _users[id(fsm)]
    if is_changed:
        _changed[id(fsm)] = fsm


def _innermost(fsm: FSM) -> FSM:
    """Return the FSM that holds the state, because a new ``Sessions`` wrapper may contain a reused FSM."""
    inner = getattr(fsm, "fsm", None)
    return inner if isinstance(inner, FSM) else fsm


def _has_state(fsm: FSM) -> bool:
    """Return whether the FSM has instance attributes. A stateless FSM can safely be shared.

    Call this only when needed: on Python 3.11, accessing ``__dict__`` slows down later attribute access on
    the object.
    """
    return bool(vars(fsm)) if hasattr(fsm, "__dict__") else True


def _name(fsm: FSM) -> str:
    return f"{type(fsm).__name__} at {id(fsm):#x}"


def contradictions(
    own_id: str, own_address: str, known: Configuration, first_members: Configuration | None
) -> list[str]:
    """Return warnings about settings that disagree with the stored configuration.

    Args:
        own_address: The address at which peers reach this server, according to its transport.
        known: The latest configuration in the log, or an empty one.
        first_members: The initial configuration given at startup, or None.
    """
    if not known.servers:
        return []
    found = []
    own = known.find(own_id)
    if own is not None and own.address != own_address:
        found.append(looked_for_elsewhere(own, own_address))
    if first_members is not None:
        found += _other_members(own_id, known, first_members)
    return found


def alone_beside(own_id: str, known: Configuration, first_members: Configuration) -> list[str]:
    """Return a warning if a single-server cluster was started with an initial configuration that lists other
    servers.
    """
    others = [server for server in first_members.servers if known.find(server.id) is None]
    if not others:
        return []
    calls = ", ".join(call_to_move(server, server.address) for server in others)
    return [
        f"{own_id!r} is a single-server cluster according to its data directory, but bootstrap= also lists "
        f"{_ids(others)}, to which nothing is replicated. Start them with empty data directories, and call "
        f"{calls} on the leader"
    ]


def call_to_move(server: Server, address: str) -> str:
    """Return the text of the API call that sets the address of ``server`` to ``address``."""
    name = "add_voter" if server.suffrage is Suffrage.VOTER else "add_nonvoter"
    return f"{name}({server.id!r}, {address!r})"


def looked_for_elsewhere(own: Server, address: str) -> str:
    """Return the warning for a server whose actual ``address`` differs from the one in the configuration."""
    return (
        f"the cluster configuration has {own.id!r} at {own.address!r}, but this server's address is "
        f"{address!r}, so its peers are using the wrong address. If you have not already done so, call "
        f"{call_to_move(own, address)} on the leader. If another server is running at {own.address!r} with "
        "a copy of this data directory, stop this one. If so many servers have moved that no leader can be "
        "elected, recover_cluster gives the cluster its new addresses"
    )


def _other_members(own_id: str, known: Configuration, listed: Configuration) -> list[str]:
    strangers = [server for server in listed.servers if known.find(server.id) is None]
    unlisted = [voter for voter in known.voters if listed.find(voter.id) is None]
    moved = [
        (old, new) for new in listed.servers if (old := known.find(new.id)) and old.address != new.address
    ]
    found = []
    if strangers:
        calls = ", ".join(f"add_voter({server.id!r}, {server.address!r})" for server in strangers)
        found.append(
            f"it lists {_ids(strangers)}, which the cluster does not have: call {calls} on the leader"
        )
    if unlisted:
        found.append(
            f"it omits {_ids(unlisted)}, which the cluster has: add them to the list, or call remove_server"
        )
    for old, new in moved:
        if new.id != own_id:  # This server's own address has a separate warning.
            found.append(
                f"it has {new.id!r} at {new.address!r}, but the cluster has it at {old.address!r}: call "
                f"{call_to_move(old, new.address)} on the leader if it has moved"
            )
    if not found:
        return []
    return [
        f"bootstrap= differs from the stored configuration, which takes precedence: {'; '.join(found)}. A "
        "server that is added must start with an empty data directory. If the membership changed while "
        "this server was down, it will receive the change from the leader"
    ]


def _ids(servers: list[Server]) -> str:
    return ", ".join(repr(server.id) for server in servers)
