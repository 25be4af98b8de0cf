"""Mutants in how a restored backup treats sessions, locks and queues."""

from .mutant import Mutant

MUTANTS = (
    Mutant(
        name="restore-keeps-sessions-and-waiters",
        file="store/_sessions/sessions.py",
        before="""        clients = {id: session.ttl for id, session in table.open.items() if session.next}
""",
        after="""        if store is not None:
            held = {semaphore.name: semaphore for semaphore in store._capture_semaphores()}
            locks = [semaphore for semaphore in held.values() if semaphore.slots]
            queues = [semaphore for semaphore in held.values() if not semaphore.slots]
            replaced = [semaphore for semaphore in replaced if semaphore.slots]
            store._replace_semaphores(queues + delay_grants(locks, table, replaced, replaced_ttls, index))
            return True
        clients = {id: session.ttl for id, session in table.open.items() if session.next}
""",
        source="an earlier defect: a waiter in the backup got a new item, and done() for its old job removed it",
        workload="service",
    ),
    Mutant(
        name="restore-forgets-later-grants",
        file="store/_sessions/sessions.py",
        before="replaced = [] if store is None else store._capture_semaphores()",
        after="replaced = []",
        source="an earlier defect: a lock acquired after the backup was granted again while it was still held",
        workload="service",
    ),
    Mutant(
        name="restore-adopts-backup-unchanged",
        file="store/_sessions/sessions.py",
        before="""        clients = {id: session.ttl for id, session in table.open.items() if session.next}
""",
        after="""        return has_other_version
        clients = {id: session.ttl for id, session in table.open.items() if session.next}
""",
        source="both earlier defects: a restore neither ended sessions nor delayed grants",
        workload="service",
    ),
)
