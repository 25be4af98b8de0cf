"""What is wrong with one server, in plain words: who is missing, since when and why, and what it waits for itself.

The log, ``Raft.status()`` and whoever waits for a leader in vain all say what stands here.  Threads
that talk to peers bring the facts; nothing is decided by them.

Which state machines the servers of this process have, and which ones have the state of an earlier server.

After a start the log is applied from its beginning, or from a snapshot on.  An object that has applied it before gets
every command twice, and so does one that two servers share.  That is said and not refused: a program may have set the
object back by hand, and where a command may be repeated it is harmless.

What the settings of a server say, and its directory says otherwise.  Pure; texts for its log.

The directory counts.  It may lag behind the cluster, so each text holds, too, where the change was made already.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import inf
from typing import NamedTuple, Protocol
from weakref import WeakValueDictionary

from ..._addresses import shown
from ...configuration import Configuration, Server, Suffrage
from ...fsm import FSM
from ...transport.base import WrongServerError
from .node_state import NodeState, RaftState

LASTING = 5.0
"""Seconds that a trouble must have lasted before it is worth a warning: starts, stops and elections take less."""
_SAY_SO_EVERY = 60.0
_WORD_COUNTS = 10.0  # seconds that the word of another server outlasts broken connections, or its silence
_OTHER_LANGUAGE = (
    "WRONG_VERSION",
    "TLS handshake",
    "Tls handshake",
    "Ssl handshake",
    "HTTP/2",
    "Socket closed",
    "it closed the connection",
    "where an answer should be",
)
"""What transports say where the other side speaks another protocol, or none with TLS."""
_PLAIN = {
    "Connection refused": "nobody listens there: its program does not run, and the end of its log says why",
    "timed out before receiving SETTINGS frame": "its program is there and does not answer: it stands still, or gets "
    "no processor time",
    "certificate has expired": "its certificate has ended, or the clock here is wrong: put a new one there, which is "
    "taken without a restart",
    "certificate is not yet valid": "its certificate is not valid yet: the clock here is wrong, or that of whoever "
    "made the certificate",
}
"""What is in the words of every transport, and what it means."""
_LONGEST = 1000  # characters of an answer
_NOTES_EVERY = 24 * 60 * 60.0
_REMOVED = "if it was removed on purpose, stop it for good; else "


class Missing(NamedTuple):
    """A peer of which nothing good is heard."""

    peer: Server
    since: float
    why: str
    stranger_at: float | None = None  # when another server answered there

    def tell(self, now: float) -> str:
        seconds = max(now - self.since, 0)
        return (
            f"{shown(self.peer.id)} at {shown(self.peer.address)} is missing for {seconds:.0f} s: {self.why}"
        )


class Problems:
    """Those of one server.  Any thread, unless said otherwise.

    Attributes:
        first_members: the list that it was started with, if there was one.
    """

    def __init__(
        self,
        state: NodeState,
        address: str,
        now: Callable[[], float],
        warn: Callable[[str], None],
        of_transport: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """Prepare.

        Args:
            address: under which others reach this server.
            warn: writes a line into the log.
            of_transport: what the transport has to complain of.
        """
        self.first_members = Configuration()
        self._state = state
        self._address = address
        self._now = now
        self._warn = warn
        self._of_transport = of_transport
        self._missing: dict[tuple[str, str], Missing] = {}  # by id and by what was tried
        self._notes: dict[str, str] = {}
        # By whose they are: what is said of them, and when.
        self._other_logs: dict[str, tuple[str, float]] = {}
        self._elsewhere: tuple[str, Configuration] | None = None  # who said so, and a cluster without us
        self._leaderless_since: float | None = (
            None  # the first look that found it so: a clock may have stood still
        )
        self._say_at = 0.0
        self._said: dict[str, float] = {}  # notes, and when
        self._said_missing: set[str] = set()

    # -- facts -----------------------------------------------------------------------------------

    def missed(self, peer: Server, error: BaseException, tried: str = "") -> None:
        """``peer`` did not answer, or not as it should.

        Args:
            tried: what, where one thing may work while another does not.
        """
        known = self._missing.get((peer.id, tried))
        since = known.since if known is not None and known.peer.address == peer.address else self._now()
        now, is_stranger = self._now(), isinstance(error, WrongServerError)
        lately = known is not None and known.peer == peer and now - (known.stranger_at or -inf) < _WORD_COUNTS
        if lately and not is_stranger:
            return  # its connections are closed then, and that is no news
        why = in_plain_words(str(error) or repr(error), peer.id, peer.address)
        self._missing[peer.id, tried] = Missing(peer, since, why, now if is_stranger else None)

    def reached(self, peer_id: str, tried: str = "") -> None:
        """It answered."""
        if self._missing:
            self._missing.pop((peer_id, tried), None)

    def forget(self, tried: str) -> None:
        """Nobody tries that any more."""
        for id, kind in list(self._missing):
            if kind == tried:
                self._missing.pop((id, kind), None)

    def led_by_another(self) -> None:
        """That server looks after the others from now on."""
        self._missing.clear()
        self._other_logs.clear()
        self._elsewhere = None
        self._notes.pop("double", None)  # the others find us

    def heard_of_cluster(self, peer_id: str, members: Configuration) -> None:
        """``peer_id`` has a cluster of these members."""
        if members.servers and members.find(self._state.server_id) is None:
            self._elsewhere = (peer_id, members)

    def has_another_log(self, peer_id: str, text: str | None) -> None:
        """The log of ``peer_id`` and ours are not one log, as ``text`` says; None: they are."""
        if text is not None:
            self._other_logs[peer_id] = text, self._now()
        elif self._other_logs:
            self._other_logs.pop(peer_id, None)

    def note(self, topic: str, text: str | None) -> None:
        """Something else is wrong, until it is None.  It is a warning at the next look, and again once a day."""
        if text is None:
            self._notes.pop(topic, None)
        else:
            self._notes[topic] = text

    # -- what is told ------------------------------------------------------------------------------

    def why_missing(self, peer_id: str) -> str | None:
        """What came of the latest tries to reach that peer; None if all is well."""
        for missing in list(self._missing.values()):
            if missing.peer.id == peer_id:
                return missing.why
        return None

    def stranger_at(self, peer: Server) -> str | None:
        """What is wrong if another server answers where ``peer`` should be."""
        for missing in list(self._missing.values()):
            if missing.peer.id == peer.id and missing.peer.address == peer.address and missing.stranger_at:
                return missing.why
        return None

    def tell(self) -> tuple[str, ...]:
        """Everything that is wrong now; nothing where all is well."""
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

    def why_no_leader(self) -> str:
        """The same for somebody who waits for a leader, who gets to read something in any case."""
        voters = _names(self._state.configuration.voters)
        return "; ".join(self.tell()) or f"are a majority of {voters} running, and can they reach each other?"

    def _texts_of_other_logs(self) -> dict[str, str]:
        """Of members, and of who leads another cluster and takes us for a member of that."""
        lately, members = self._now() - _WORD_COUNTS, self._state.configuration
        found = list(self._other_logs.items())
        return {id: text for id, (text, at) in found if at >= lately or members.find(id) is not None}

    def _missing_peers(self) -> list[Missing]:
        """Members of which nothing good is heard, each once, the longest first."""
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
            cluster = f"{shown(who)} has a cluster of {_names(others.servers)}"
            is_new = not members.servers
            return [f"{cluster}, and {shown(id)} is no member of it: {'' if is_new else _REMOVED}{join}"]
        if "arrival" in self._notes:
            return []
        if not members.servers:
            return [
                "it knows no cluster: pass bootstrap= to open(), call bootstrap_cluster(), or add it to a cluster"
            ]
        own = members.find(id)
        if own is None:
            names = _names(members.servers)
            return [f"it is no member of its cluster any more, which has {names}: {_REMOVED}{join}"]
        if own.address != self._address and "double" not in self._notes:  # which says so, too
            return [looked_for_elsewhere(own, self._address), *self._why_no_leader_among(members)]
        return self._why_no_leader_among(members)

    def _why_no_leader_among(self, members: Configuration) -> list[str]:
        """As a member of these."""
        state = self._state
        if state.ballot.newborn is not None:
            return [
                "its disk was empty, and it neither votes nor stands until a leader has brought it up to date"
            ]
        if not state.may_be_needed:
            return [f"it has no vote, and waits until {_names(members.voters)} have a leader"]
        return self._why_no_majority(members)

    def _why_no_majority(self, members: Configuration) -> list[str]:
        voters = members.voters
        missing = {one.peer.id for one in self._missing_peers()}
        there, needed = sum(voter.id not in missing for voter in voters), len(voters) // 2 + 1
        if there >= needed:
            return []
        return [f"{needed} of the voters {_names(voters)} are needed, and {there} can be reached from here"]

    # -- what is said without being asked; main thread -----------------------------------------------

    def leaderless_s(self, now: float) -> float:
        """For how many seconds this server has known no leader, as far as it has looked."""
        return 0.0 if self._leaderless_since is None else now - self._leaderless_since

    def say(self, now: float) -> None:
        """Write down what has lasted; what goes on, once a minute."""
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
        """Whether it came without a list of members, as new ones do; somebody is about to add it."""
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


def in_plain_words(error: str, id: str, address: str) -> str:
    """Why that peer did not answer, out of a transport's text."""
    why = error.partition(f" to {id} at {address}: ")[2] or error  # transports name both first
    plain = next((plain for sign, plain in _PLAIN.items() if sign in why), None)
    if plain is not None:
        return plain
    if any(sign in why for sign in _OTHER_LANGUAGE):
        why += " (perhaps it uses another transport, or one side only has TLS)"
    return _one_line(why)


def _one_line(text: str) -> str:
    """What another program answered may hold anything; it must not look like lines of our log."""
    text = text[:_LONGEST]
    return text if text.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in text)


def _names(servers: Iterable[Server]) -> str:
    return ", ".join(shown(server.id) for server in servers)


class User(Protocol):
    """A server, which holds its state machine: so nothing else gets that ``id()`` before it is gone itself."""

    @property
    def id(self) -> str:
        """Its name."""


# By id(), for a class may have made its objects unhashable.
_users: WeakValueDictionary[int, User] = WeakValueDictionary()
_changed: WeakValueDictionary[int, FSM] = WeakValueDictionary()


def begin(fsm: FSM, server: User, is_restored: bool) -> str:
    """``server`` starts, and has ``fsm`` from now on; return what is wrong with that, or "".

    Args:
        is_restored: a snapshot has taken the place of the state that it had.
    """
    fsm = _innermost(fsm)
    user = _users.setdefault(id(fsm), server)
    if user is not server and _has_state(fsm):
        return (
            f"the state machine {_name(fsm)} is in use by the server {user.id!r}, too, and gets the commands of "
            f"both: make one for each server"
        )
    if _changed.get(id(fsm)) is fsm and not is_restored and _has_state(fsm):
        return (
            f"the state machine {_name(fsm)} has the state of a server that has ended, and gets its commands again: "
            f"make a new one for each start, as in Raft.open(..., fsm={type(fsm).__name__}(...))"
        )
    return ""


def end(fsm: FSM, server: User, is_changed: bool) -> None:
    """``server`` has ended.

    Args:
        is_changed: ``fsm`` has not the state any more with which it was made.
    """
    fsm = _innermost(fsm)
    if _users.get(id(fsm)) is server:
        del _users[id(fsm)]
    if is_changed:
        _changed[id(fsm)] = fsm


def _innermost(fsm: FSM) -> FSM:
    """The one with the state: a new ``Sessions`` may be around an old one."""
    inner = getattr(fsm, "fsm", None)
    return inner if isinstance(inner, FSM) else fsm


def _has_state(fsm: FSM) -> bool:
    """Whether it has attributes; without them it may serve several servers.

    Only where that matters: once somebody has looked at its ``__dict__``, Python 3.11 takes longer for each of them.
    """
    return bool(vars(fsm)) if hasattr(fsm, "__dict__") else True


def _name(fsm: FSM) -> str:
    return f"{type(fsm).__name__} at {id(fsm):#x}"


def contradictions(
    own_id: str, own_address: str, known: Configuration, first_members: Configuration | None
) -> list[str]:
    """Everything that a start should warn of.

    Args:
        own_address: where others reach this server, as its transport says.
        known: the latest configuration in its log; empty if it has none yet.
        first_members: the list that it was started with, or None.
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
    """What is wrong with a cluster of one that was started with a list of several, for as long as it is so."""
    others = [server for server in first_members.servers if known.find(server.id) is None]
    if not others:
        return []
    calls = ", ".join(call_to_move(server, server.address) for server in others)
    return [
        f"{own_id!r} is a cluster by itself, as its directory says, and bootstrap= names {_ids(others)} as well: they "
        f"get nothing of what is written here. Start them with empty directories, and call {calls} on the leader"
    ]


def call_to_move(server: Server, address: str) -> str:
    """The call with which the leader takes ``address`` for that member's."""
    name = "add_voter" if server.suffrage is Suffrage.VOTER else "add_nonvoter"
    return f"{name}({server.id!r}, {address!r})"


def looked_for_elsewhere(own: Server, address: str) -> str:
    """What to tell a member that is reached at ``address``, and that others have elsewhere."""
    return (
        f"the cluster has {own.id!r} at {own.address!r}, and this server is reached at {address!r}: the others look "
        f"for it in the wrong place. Unless that is done already, call {call_to_move(own, address)} on the leader. If "
        f"another server runs at {own.address!r} with a copy of this directory, stop this one. If so many have moved "
        f"that nobody can lead, recover_cluster gives the cluster its new addresses"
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
        found.append(f"it names {_ids(strangers)}, and the cluster does not: call {calls} on the leader")
    if unlisted:
        found.append(f"the cluster has {_ids(unlisted)} as well: name them there, too, or call remove_server")
    for old, new in moved:
        if new.id != own_id:  # that is said already
            found.append(
                f"it has {new.id!r} at {new.address!r}, and the cluster at {old.address!r}: call "
                f"{call_to_move(old, new.address)} on the leader if it has moved"
            )
    if not found:
        return []
    return [
        f"bootstrap= is not what this directory says, which counts: {'; '.join(found)}. A server that is added begins "
        f"with an empty directory. Where the members have changed since this server ran last, it learns of it now"
    ]


def _ids(servers: list[Server]) -> str:
    return ", ".join(repr(server.id) for server in servers)
