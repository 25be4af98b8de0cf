"""Mutants in how a new release of an application takes over the state."""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = (
    Mutant(
        name="release-read-sees-unmigrated-object",
        file="store/domain/replicated.py",
        before="            _forward_reads(cls)\n",
        after="            pass\n",
        source="until the migration, the object of the new class has only the values from __init__",
        workload="releases",
    ),
    Mutant(
        name="release-hook-runs-on-unmigrated-object",
        file="store/_sessions/sessions.py",
        before='find_hook(self.fsm, "session_ended")',
        after='getattr(self.fsm, "session_ended", None)',
        source="until the migration, a hook must change the object that holds the state",
        also=(
            Edit(
                "store/domain/replicated.py",
                "        elif name in _OVERRIDABLE and getattr(type(self), name) is not getattr(Replicated, name):\n",
                '        elif name == "session_ended":\n',
            ),
            Edit(
                "store/domain/replicated.py",
                "if name not in _OWN_NAMES:",
                'if name not in {*_OWN_NAMES, "session_ended"}:',
            ),
        ),
        workload="releases",
    ),
    Mutant(
        name="release-inherits-migration",
        file="store/domain/schema.py",
        before="            self._check_inherited_migration()\n",
        after="            pass\n",
        source="an inherited migrate converts the state a second time",
        workload="releases",
    ),
    Mutant(
        name="release-added-field-is-compared",
        file="store/domain/outcomes.py",
        before="return types.comparable(answer)",
        after="return comparable_answer(answer)",
        source="a field at its default is no divergence from a member whose code lacks the field",
        workload="releases",
    ),
    Mutant(
        name="release-migration-is-not-tried",
        file="store/domain/class_versions.py",
        before="return list(bookkeeping.in_context(log, partial(_migrate, owner, version, True)))",
        after="return []",
        source="a migrate that raises stops every member once it is in the log",
        workload="releases",
    ),
    Mutant(
        name="release-call-is-checked-only-at-admission",
        file="store/domain/manifest_checks.py",
        before="if is_remote(log) or refusal.kind != TOO_EARLY:",
        after="if not is_remote(log) and refusal.kind != TOO_EARLY:",
        source="a leader that is still migrating or replaying appends a retired call behind the migration",
        workload="releases",
    ),
    Mutant(
        name="release-activation-ignores-old-members",
        file="store/_duties/manifests.py",
        before="terms = wanted - lacking.keys()",
        after="terms = set(wanted)",
        source="a call that only the upgraded members can run stops the others",
        workload="releases",
    ),
    Mutant(
        name="release-default-argument-stops-old-members",
        file="store/domain/execution.py",
        before="call = without_defaults(call, spec, manifest)",
        after="pass",
        source="a new caller sends the default of a parameter that old members lack",
        workload="releases",
    ),
    Mutant(
        name="release-renamed-attribute-hides-data",
        file="store/_sessions/sessions.py",
        before="check_data_is_visible(self.fsm)",
        after="pass",
        source="the snapshot of a clean stop has the data under the old name",
        workload="releases",
    ),
    Mutant(
        name="release-missed-entries-are-not-verified",
        file="core/replication/outcomes.py",
        before="self.uncompared.add(member)",
        after="pass",
        source="a member that was down applies acknowledged entries with a changed rule",
        workload="releases",
    ),
    Mutant(
        name="release-misfit-is-only-logged",
        file="store/domain/machine.py",
        before="if difference.is_problem]",
        after="if False]",
        source="a rollout can stop only at what the status reports",
        workload="releases",
    ),
)
