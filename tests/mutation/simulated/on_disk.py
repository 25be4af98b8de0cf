"""Mutants in how sessions are committed with an on-disk state."""

from .mutant import Mutant

MUTANTS = (
    Mutant(
        name="session-command-not-committed",
        file="store/_sessions/metadata.py",
        before="        self._touch(do.session)\n",
        after="",
        source="a retry after a restart is applied again unless the session is committed with the state",
        workload="on-disk",
    ),
    Mutant(
        name="sessions-not-loaded-at-open",
        file="store/_sessions/sessions.py",
        before="StoredSessionTable.load(metadata)",
        after="StoredSessionTable()",
        source="a start replays nothing that the state contains, so only the metadata has the sessions",
        workload="on-disk",
    ),
)
