"""What a server says when its state machine has raised where it must not."""

from __future__ import annotations

from typing import BinaryIO

from ...errors import FSMFailedError, NodeFailedError, StorageError
from ...log import Log
from ...snapshots.base import SnapshotMeta
from .fsm_events import Restore


def restore_failure(meta: SnapshotMeta, error: BaseException) -> FSMFailedError:
    """What happened, what it means, what to do now."""
    return FSMFailedError(
        f"FSM.restore failed on snapshot {meta.id} (entry {meta.index}, {meta.size} bytes) with {error!r}: without the "
        f"state there is nothing to apply entries to, so the server does not run. Nothing is lost: mend the FSM, or "
        f"restore the snapshot elsewhere to see what is wrong with it, and start the server again"
    )


def fsm_failure(call: str | None, log: Log, error: BaseException) -> FSMFailedError:
    """What happened, what it means, what to do now."""
    return FSMFailedError(
        f"FSM.{call or 'apply'} failed at entry {log.index} (term {log.term}) with {error!r}, which depends on this "
        f"server: applying the next entry would make its state differ from the others', so it stopped. Mend "
        f"the cause (a full disk, memory, the FSM's code) and start it again; the entry is applied anew. If it "
        f"stops every server, deploy an FSM that handles the entry and start them again: "
        f"see docs/operations/troubleshooting.md"
    )


def open_state(event: Restore) -> BinaryIO:
    """What the state machine is to read; NodeFailedError if that is gone."""
    try:
        return event.open()
    except NodeFailedError:
        raise
    except Exception as error:
        # Where few are kept, one that was received and then refused may have taken its place.
        raise StorageError(
            f"snapshot {event.meta.id}, whose state the FSM is to have, cannot be opened any more: {error!r}. Start "
            f"the server again: it begins with the newest one that can be read"
        ) from error
