"""Mutants that make a restored state differ from one that was never restored, mostly only at its limits.

The names start with "restored-". Only the service workload executes the code in ``store/``.
"""

from __future__ import annotations

from ..mutant import Mutant

MUTANTS = [
    Mutant(
        "restored-size-omits-ephemeral-keys",
        "store/table.py",
        "for key, cell in cells.items())",
        "for key, cell in cells.items() if not cell[2])",
        "ephemeral keys count toward the size limit",
    ),
    Mutant(
        "restored-size-counts-encoded-keys",
        "store/table.py",
        "sum(_size(key, cell[0]) for",
        "sum(len(key.encode()) + len(cell[0]) + OVERHEAD for",
        "a key counts with its length in characters, which differs from its length in bytes beyond ASCII",
    ),
    Mutant(
        "restored-size-omits-delayed-items",
        "store/semaphores.py",
        "[*semaphore.free, *semaphore.delayed.values(), *held]",
        "[*semaphore.free, *held]",
        "queue items that are backing off count toward the size limit",
    ),
    Mutant(
        "restored-size-counts-lock-permits",
        "store/semaphores.py",
        "        if not slots:\n            held =",
        "        if semaphore.granted or not slots:\n            held =",
        "the permits of a lock do not count toward the size limit",
    ),
    Mutant(
        "restored-tickets-omit-waiters",
        "store/semaphores.py",
        "add((name, ticket))\n            self.tickets += 1",
        "add((name, ticket))\n            self.tickets += ticket in semaphore.granted",
        "waiting requests count toward the limit on tickets",
    ),
    Mutant(
        "restored-backoff-not-indexed",
        "store/semaphores.py",
        "            self._delayed[name, position] = position\n",
        "",
        "an item that was backing off in the snapshot must be resumed",
    ),
    Mutant(
        "restored-grants-not-indexed",
        "store/semaphores.py",
        "Item(*item), token)\n            self._record_grant(name, ticket, semaphore.granted[ticket])\n",
        "Item(*item), token)\n",
        "a client that fails over to a restored member must find its grants there",
    ),
    Mutant(
        "restored-permits-counted-from-holders",
        "store/semaphores.py",
        "        semaphore.unused = unused\n",
        "        semaphore.unused = min(unused, len(granted))\n",
        "a released permit must not be created a second time, which shows only when every slot is taken",
    ),
    Mutant(
        "restored-store-limit-dropped",
        "store/store.py",
        "            self._index, self._max_bytes = header\n",
        "            self._index = header.applied\n",
        "the size limit is replicated state",
    ),
    Mutant(
        "restored-history-claims-earlier-changes",
        "store/store.py",
        "ChangeHistory(self._recent_bytes, start=self._index)",
        "ChangeHistory(self._recent_bytes, start=self._replaced_index)",
        "the history does not have the changes that the snapshot skipped",
    ),
    Mutant(
        "restored-key-order-loses-chunk-ends",
        "store/table.py",
        "[ordered[start : start + half] for",
        "[ordered[start : start + half - 1] for",
        "every key must be listed, also in a store with more keys than fit into one chunk",
    ),
    Mutant(
        "restored-session-limit-dropped",
        "store/formats/session_snapshot.py",
        "SessionTable(max_sessions, version)",
        "SessionTable(version=version)",
        "the session limit is replicated state",
    ),
    Mutant(
        "restored-clients-not-counted",
        "store/formats/session_snapshot.py",
        "table.add(id, SessionState(ttl, next, results))",
        "table.open[id] = SessionState(ttl, next, results)",
        "restored sessions count toward the session limit",
    ),
    Mutant(
        "restored-result-size-counts-recent-results",
        "store/session_table.py",
        "for result in results[:-_RECENT_RESULTS])",
        "for result in results)",
        "the newest results do not count toward a session's size limit",
    ),
    Mutant(
        "restored-result-size-reset",
        "store/session_table.py",
        "self._old_bytes = sum(len(result) for result in results[:-_RECENT_RESULTS])",
        "self._old_bytes = 0",
        "older unacknowledged results count toward a session's size limit",
    ),
    Mutant(
        "restored-store-keeps-its-version",
        "store/sessions.py",
        "        if self._store is not None:\n            self._store._cluster_version = table.version\n",
        "",
        "a member that skips the entry that raised the cluster version learns it from the snapshot",
    ),
    Mutant(
        "restored-position-keeps-its-term",
        "core/apply/fsm_runner.py",
        "        self._applied_term = meta.term\n",
        "",
        "§7: a snapshot taken right after a restore has the term of the restored one",
    ),
    Mutant(
        "restored-configuration-gets-snapshot-index",
        "core/apply/fsm_runner.py",
        "= meta.configuration, meta.configuration_index\n",
        "= meta.configuration, meta.index\n",
        "§7: later snapshots carry the index of the configuration entry",
    ),
]
