"""The session table as metadata of an ``OnDiskFSM``, which commits it atomically with the application's data.

======================================= ===========================================
key                                     value
======================================= ===========================================
``sessions/settings``                   ``[max_sessions, cluster version]``
``sessions/s/`` + session ID            ``[ttl, next, number of stored results]``
``sessions/r/`` + session ID + sequence the encoded result of that command
======================================= ===========================================

Numbers in keys are 8 bytes, big-endian, and lists are msgpack. The settings are absent while they have their
defaults, and have a third field, True, once a ``Store`` is enabled beside the state machine (``side_store.py``).
A fourth field has the manifests, if there are any.
Each result has its own key, so the cost of a commit does not depend on how many results are stored.
"""

from collections.abc import Mapping

from ...errors import REJOIN, ConfigError, CorruptStoreError
from .._encoding.codec import pack, unpack
from .._retries.session_table import DEFAULT_MAX_SESSIONS, ResultSlot, SessionState, SessionTable
from ..extensions import Do
from ..versions import INITIAL_VERSION, MAX_VERSION, NewerFormatError

PREFIX = b"sessions/"
_SETTINGS = PREFIX + b"settings"
_SESSION = PREFIX + b"s/"
_RESULT = PREFIX + b"r/"
_DEFAULTS = DEFAULT_MAX_SESSIONS, INITIAL_VERSION


class StoredSessionTable(SessionTable):
    """A session table that tracks how it differs from the committed metadata, which initially has no table."""

    def __init__(self, max_sessions: int = DEFAULT_MAX_SESSIONS, version: int = INITIAL_VERSION) -> None:
        super().__init__(max_sessions, version)
        self._committed_settings: tuple[int, ...] = _DEFAULTS
        # For each session that may have changed, the sequence numbers of its committed results, or None if
        # the session itself is not committed.
        self._touched: dict[int, range | None] = {}

    @classmethod
    def load(cls, metadata: Mapping[bytes, bytes]) -> StoredSessionTable:
        """Rebuild the table from the metadata that ``OnDiskFSM.open`` returned.

        Raises:
            CorruptStoreError: A record is missing or invalid.
            NewerFormatError: The state has a cluster version that this code does not support.
        """
        try:
            max_sessions, version, *rest = unpack(metadata[_SETTINGS]) if _SETTINGS in metadata else _DEFAULTS
            if version > MAX_VERSION:
                raise NewerFormatError("the state on disk", version)
            table = cls(int(max_sessions), version)
            table.set_options(*rest)
            for key in sorted(key for key in metadata if key.startswith(_SESSION)):
                id = int.from_bytes(key[len(_SESSION) :])
                ttl, next, count = unpack(metadata[key])
                results = [metadata[_result_key(id, number)] for number in range(next - count, next)]
                table.add(id, SessionState(ttl, next, results))
        except (ConfigError, KeyError, ValueError, TypeError, OverflowError) as error:
            raise CorruptStoreError(
                f"the session table in the state machine's metadata is incomplete or corrupt: {error!r}. "
                f"Check that commit() stores every key and that open() returns them all. {REJOIN}"
            ) from error
        table._committed_settings = table._settings()
        table._touched.clear()
        return table

    def add(self, id: int, session: SessionState) -> None:
        self._touch(id)
        super().add(id, session)

    def remove(self, id: int, reason: str = "") -> bool:
        self._touch(id)
        return super().remove(id, reason)

    def admit(self, do: Do) -> ResultSlot | bytes | None:
        self._touch(do.session)
        return super().admit(do)

    def _settings(self) -> tuple[int, ...]:
        return self.max_sessions, self.version, *self.options()

    def _touch(self, id: int) -> None:
        if id not in self._touched:
            session = self.open.get(id)
            self._touched[id] = None if session is None else session.stored_numbers()

    def mark_uncommitted(self) -> None:
        """Include the entire table in the next changes, because a restore has emptied the metadata."""
        self._committed_settings = _DEFAULTS
        self._touched = dict.fromkeys(self.open)

    def pop_changes(self) -> dict[bytes, bytes | None]:
        """Return the metadata that has changed since the previous call. None marks a key to delete."""
        changes: dict[bytes, bytes | None] = {}
        settings = self._settings()
        if settings != self._committed_settings:
            changes[_SETTINGS] = pack(settings)
            self._committed_settings = settings
        for id, committed in self._touched.items():
            session = self.open.get(id)
            if session is not None:
                _record_session(changes, id, session, committed)
            elif committed is not None:
                changes[_session_key(id)] = None
                changes.update((_result_key(id, number), None) for number in committed)
        self._touched.clear()
        return changes


def _record_session(
    changes: dict[bytes, bytes | None], id: int, session: SessionState, committed: range | None
) -> None:
    """Add the changes of an open session. Its results form a window that only moves forward."""
    stored = session.stored_numbers()
    if committed is None:
        committed = range(0)
    elif (stored.start, stored.stop) == (committed.start, committed.stop):
        return  # Its commands were retries, or were rejected.
    changes[_session_key(id)] = pack([session.ttl, session.next, len(stored)])
    for number in range(committed.start, min(committed.stop, stored.start)):
        changes[_result_key(id, number)] = None
    for number in range(max(committed.stop, stored.start), stored.stop):
        slot = session.get_slot(number)
        if slot is None or slot.result is None:
            raise RuntimeError(f"cannot commit: command {number} of session {id} has no result")
        changes[_result_key(id, number)] = slot.result


def _session_key(id: int) -> bytes:
    return _SESSION + id.to_bytes(8)


def _result_key(id: int, number: int) -> bytes:
    return _RESULT + id.to_bytes(8) + number.to_bytes(8)
