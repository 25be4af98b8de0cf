"""Mutants of the session expiry callback and of a mapping's own writes.

The names start with "registration-". Only the service workload executes this code.
"""

from ..mutant import Mutant

MUTANTS = [
    Mutant(
        "registration-callback-not-called",
        "client/recipes/expiry.py",
        "        self._is_due = True\n        self._schedule()\n",
        "        self._schedule()\n",
        "an idle service registers its ephemeral key again only through the callback",
        workload="service",
    ),
    Mutant(
        "registration-mapping-forgets-own-write",
        "client/recipes/mapping.py",
        "                cache.record_write(encoded, deleted, revision)\n",
        "                pass\n",
        "a mapping shows its own write before the watch reports it",
        workload="service",
    ),
]
