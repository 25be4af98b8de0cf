"""A server with an empty disk wants to be a member: on the leader.

Remove or demote a member on behalf of an HTTP request.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from ...configuration import Server
from ...core.rules.membership import Change, MembershipChange
from ...errors import ConfigError, NotAppliedError, RaftError, UnsupportedProtocolError
from ...futures import IndexFuture, RaftFuture
from ...raft import Raft
from ...runtime import Runtime
from ...store.codec import pack, unpack
from .proposals import VERSION

_ASK_SECONDS = 2.0


class TakingIn:
    """Adds newcomers, and puts one that has lost its disk in its own place.

    Such a one has forgotten its votes, so it is a new member now.  But an id that was typed twice looks the same:
    if the member still runs elsewhere, the newcomer is refused, and stays so while the member restarts.  If the whole
    line was copied, with the address, the one who is reached there says that it does not ask for anything.
    """

    def __init__(self, raft: Raft, runtime: Runtime) -> None:
        self._raft = raft
        self._runtime = runtime
        self._refused: set[tuple[str, str]] = set()  # ids and addresses

    def begin(self, id: str, address: str) -> RaftFuture[Any]:
        """The future fails as ``add_voter``, with ConfigError if another server with that id runs.

        Raises:
            RaftError: that would do so at once.
        """
        member = self._raft.get_configuration().configuration.find(id)
        if member is None:
            self._check_free(id, address)
            return self._raft.add_voter(id, address)
        future: RaftFuture[Any] = RaftFuture(self._runtime)
        if member.address == address and id == self._raft.leader_id:
            future.try_set_exception(_copied(member))
        elif member.address == address:
            there = self._raft.ask(id, pack([VERSION, "who"]), _ASK_SECONDS)
            there.add_done_callback(lambda _: self._heard_there(there, member, future))
        elif id == self._raft.leader_id or (id, address) in self._refused:
            self._refuse(member, address, future)
        else:
            asked = self._raft.ask(id, b"", _ASK_SECONDS)
            asked.add_done_callback(lambda _: self._heard(asked.exception(), member, address, future))
        return future

    def _check_free(self, id: str, address: str) -> None:
        """A container that is made anew often has another name, and asks from its old address."""
        for member in self._raft.get_configuration().configuration.servers:
            if member.address == address:
                raise ConfigError(
                    f"{address!r} is the address of the member {member.id!r}, and {id!r} wants to join from there: if "
                    f"it is the same server, start it as {member.id!r} again, also with an empty directory. If that "
                    f"one is gone for good, call remove_server({member.id!r}) first"
                )

    def _heard_there(self, there: RaftFuture[bytes], member: Server, future: RaftFuture[Any]) -> None:
        """Whoever is at the member's own address has said who it is, or nobody has."""
        error = there.exception()
        if error is not None and not isinstance(error, UnsupportedProtocolError):
            future.try_set_exception(
                NotAppliedError(f"nobody answers at {member.address!r}, and nothing was changed: {error}")
            )
        elif error is None and _says_no(there.result()):
            future.try_set_exception(_copied(member))
        else:
            self._try_to_replace(member.id, member.address, future)

    def _heard(
        self, error: BaseException | None, member: Server, address: str, future: RaftFuture[Any]
    ) -> None:
        if error is None or isinstance(error, UnsupportedProtocolError):  # an older one runs as well
            self._refuse(member, address, future)
            return
        peer = self._raft.status().peers.get(member.id)
        if peer is not None and peer.last_contact <= self._raft.config.election_timeout:
            future.try_set_exception(
                NotAppliedError(
                    f"{member.id!r} was heard at {member.address!r} a moment ago, so nothing was changed: ask again"
                )
            )
            return
        self._try_to_replace(member.id, address, future)

    def _refuse(self, member: Server, address: str, future: RaftFuture[Any]) -> None:
        self._refused.add((member.id, address))
        future.try_set_exception(
            ConfigError(
                f"{member.id!r} is a member, and runs at {member.address!r}: give the server at {address!r} an id "
                f"of its own. If it is to take that one's place, call remove_server({member.id!r}) first"
            )
        )

    def _try_to_replace(self, id: str, address: str, future: RaftFuture[Any]) -> None:
        try:
            in_turn(remove(self._raft, id), lambda: self._raft.add_voter(id, address), future)
        except RaftError as error:  # nobody hears what a callback raises
            future.try_set_exception(error)


def _says_no(answer: bytes) -> bool:
    """Whether the server that gave it does not want to be taken in; an older one does not say."""
    try:
        about = unpack(answer)
    except ConfigError:
        return False
    return isinstance(about, dict) and about.get("joins") is False


def _copied(member: Server) -> ConfigError:
    return ConfigError(
        f"{member.id!r} is a member, and runs at {member.address!r}, where the server that asks says that it is, "
        f"too: was its line copied? Give it an id and an address of its own"
    )


def in_turn(first: RaftFuture[Any], begin: Callable[[], RaftFuture[Any]], both: RaftFuture[Any]) -> None:
    """Begin a second change once the ``first`` one is done; ``both`` ends as the one that fails, or as the second."""

    def finish(done: Future[Any]) -> None:
        error = done.exception()
        both.try_set_exception(error) if error else both.try_set_result(None)

    def go_on(done: Future[Any]) -> None:
        if done.exception():
            finish(done)
            return
        try:
            begin().add_done_callback(finish)
        except RaftError as error:  # nobody hears what a callback raises
            both.try_set_exception(error)

    first.add_done_callback(go_on)


# Clients retry a rejected change until their timeout expires, so the last attempt has almost no time left.  If the
# leader waited for a voter that is known to be down, that attempt would end with an unknown outcome: hence fail_fast.


def remove(raft: Raft, id: str) -> IndexFuture[None]:
    """Remove a member like ``Raft.remove_server``, without waiting for voters that are known to be down."""
    return raft._change(MembershipChange(Change.REMOVE_SERVER, id, fail_fast=True), None)


def demote(raft: Raft, id: str, address: str = "") -> IndexFuture[None]:
    """Demote a voter like ``Raft.demote_voter``, without waiting for voters that are known to be down.

    A new ``address`` is set in the same log entry, so a rejected request changes nothing.
    """
    return raft._change(MembershipChange(Change.DEMOTE_VOTER, id, address, fail_fast=True), None)
