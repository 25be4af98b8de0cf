"""The replica divergences that a server knows of, and how it reports them."""

from collections.abc import Callable, Collection, Iterable
from dataclasses import replace

from ...runtime.threads import Runtime
from ...status import Divergence
from .node_state import NodeState


class Divergences:
    """The current divergences, with at most one for each kind and member. Safe to use from any thread."""

    def __init__(self, runtime: Runtime, state: NodeState, on_new: Callable[[Divergence], None]) -> None:
        """Start with no divergences. ``on_new`` is called, without the lock, for each new one."""
        self._lock = runtime.lock()
        self._state = state
        self._on_new = on_new
        self._known: tuple[Divergence, ...] = ()
        state.on_configuration = self._on_configuration

    def report(self, divergence: Divergence) -> None:
        """Record ``divergence``, replacing earlier reports of the same kind about the same members.

        Repeating a report has no effect, even with a later range, because the first report is the closest to
        the cause. A narrower range replaces the known one without being logged again.
        """
        divergence = replace(divergence, members=tuple(sorted(divergence.members)))
        key = (divergence.kind, divergence.members, divergence.has_majority)
        with self._lock:
            same = next((d for d in self._known if (d.kind, d.members, d.has_majority) == key), None)
            if same is None or (
                same.first_index <= divergence.first_index and divergence.last_index <= same.last_index
            ):
                self._forget(lambda kind, id: kind == divergence.kind and id in divergence.members)
                self._known += (divergence,)
        if same is None:
            self._on_new(divergence)

    def clear(self, kind: str, member: str) -> None:
        """Record that ``member`` agrees with the other members again in comparisons of ``kind``."""
        if self._known:
            with self._lock:
                self._forget(lambda known_kind, id: (known_kind, id) == (kind, member))

    def retain(self, kind: str, members: Collection[str]) -> None:
        """Discard the reports of ``kind`` about all servers other than ``members``."""
        if self._known:
            with self._lock:
                self._forget(lambda known_kind, id: known_kind == kind and id not in members)

    def current(self) -> tuple[Divergence, ...]:
        """Return the divergences of the current members.

        The others are only hidden, because a server that is catching up does not know every member yet.
        """
        members = self._state.configuration
        return _without(self._known, lambda _, id: members.find(id) is None)

    def _on_configuration(self) -> None:
        # A removed server may return with a new state. Reports about results end with their disputes instead.
        self.retain("state", [server.id for server in self._state.configuration.servers])

    def _forget(self, matches: Callable[[str, str], bool]) -> None:
        self._known = _without(self._known, matches)


def _without(known: Iterable[Divergence], matches: Callable[[str, str], bool]) -> tuple[Divergence, ...]:
    """Remove the members for which ``matches(kind, id)`` is true, and the divergences that this ends."""
    remaining = (replace(d, members=tuple(id for id in d.members if not matches(d.kind, id))) for d in known)
    # Without a majority, a divergence is a disagreement between its members, so it needs at least two.
    return tuple(d for d in remaining if len(d.members) >= (1 if d.has_majority else 2))
