"""Mutants in what a purge checks, and in what it removes."""

from .mutant import Mutant

MUTANTS = (
    Mutant(
        name="purge-skips-the-verification",
        file="core/purge/coordinator.py",
        before="        if len(comparable) < 2:",
        after="        if True:",
        source="a member that has diverged unnoticed may still have the data, and needs its log",
    ),
    Mutant(
        name="purge-trusts-an-uncompared-member",
        file="core/purge/coordinator.py",
        before="            if id not in verification.digests:",
        after="            if False:",
        source="a member without a digest in the verification may be wrong",
    ),
    Mutant(
        name="purge-goes-on-after-a-failure",
        file="core/purge/coordinator.py",
        before="            if result.failed:\n                return result\n",
        after="",
        source="a member that is down or behind needs the log of the others",
    ),
    Mutant(
        name="purge-leaves-out-the-nonvoters",
        file="core/purge/coordinator.py",
        before="sorted(configuration.servers, key",
        after="sorted(configuration.voters, key",
        source="a non-voter has the same data as a voter",
    ),
    Mutant(
        name="purge-overlooks-a-new-member",
        file="core/purge/coordinator.py",
        before='result.failed[id] = "the membership has changed during the purge"',
        after="pass",
        source="a member that joins during a purge may receive the old log",
    ),
    Mutant(
        name="purge-overlooks-a-restart",
        file="core/purge/member.py",
        before='"history": [process, ',
        after='"history": [',
        source="a purged member with a new disk may receive the old log from a later member",
    ),
    Mutant(
        name="purge-overlooks-a-received-snapshot",
        file="core/snapshot/received.py",
        before="        self.transfers += 1\n",
        after="",
        source="a snapshot from a member that is not purged yet has its deleted data",
    ),
    Mutant(
        name="purge-ignores-a-known-divergence",
        file="core/purge/member.py",
        before='        return {"failed": wrong} if wrong else None',
        after="        return None",
        source="a state without a digest can be known to be wrong",
    ),
    Mutant(
        name="purge-does-not-wait-for-the-index",
        file="core/purge/member.py",
        before="fsm.applied.index >= max(index, fsm.replay.end)",
        after="True",
        source="a member that has not applied the deletion would save the data again",
    ),
    Mutant(
        name="purge-keeps-the-trailing-entries",
        file="core/purge/member.py",
        before="        node.compactor.purged_index = max(node.compactor.purged_index, index)\n"
        "        node.inbox.put(CompactionPending())\n"
        '        self.wait(lambda: not self._has_entry(index), "deleted its old entries")\n',
        after="",
        source="an ordinary compaction keeps trailing_logs entries",
    ),
    Mutant(
        name="purge-writes-one-snapshot",
        file="core/purge/member.py",
        before="        first, second = self._renew(), self._renew()",
        after="        first = second = self._renew()",
        source="without the log, only a second snapshot is a fallback for a corrupt one",
    ),
    Mutant(
        name="purge-keeps-a-recent-snapshot-of-a-state-on-disk",
        file="core/purge/member.py",
        before="self._remove_snapshots(old)",
        after="pass",
        source="a snapshot of a database has the unused parts of its pages",
        workload="on-disk",
    ),
)
