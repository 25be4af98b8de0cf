"""Between a user's state machine and its server: the judge and the faults see what it is given and answers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

from ...fsm import FSM, BatchingFSM
from ...log import Log
from ..world.sim_runtime import SimRuntime
from ..world.sim_snapshots import DraftReader, SnapshotReader

if TYPE_CHECKING:
    from ..cluster import SimCluster
    from .sim_server import SimServer


def watch_fsm(cluster: SimCluster, server: SimServer, fsm: FSM, runtime: SimRuntime) -> None:
    """Let the judge and the faults see the user's state machine; its class stays as it is."""
    own_apply = fsm.apply

    def before(log: Log) -> None:
        runtime.enter()
        cluster.judge.applying(server, log)
        if server.fsm_delay:
            runtime.sleep(server.fsm_delay)
        if server.fsm_error is not None:
            raise server.fsm_error

    def apply(log: Log) -> Any:
        before(log)
        refused, result = cluster.refusal(log.data), None
        if refused is None or refused.has_applied:
            try:
                result = own_apply(log)
            except Exception as raised:
                if not _is_fatal(fsm, raised):
                    cluster.judge.applied(server, log, raised)
                raise
        cluster.judge.applied(server, log, result)
        runtime.enter()
        if refused is not None:
            raise refused
        return result

    own_restore = fsm.restore

    def restore(source: BinaryIO) -> None:
        runtime.enter()
        if isinstance(source, SnapshotReader):
            cluster.judge.restoring(server, source.meta)
        cluster.judge.seen(server.id).restores += 1
        own_restore(source)
        if isinstance(source, SnapshotReader):
            cluster.judge.restored(server, source.meta)
        else:
            cluster.judge.tried_out(server, source.meta if isinstance(source, DraftReader) else None)
        runtime.enter()

    fsm.restore = restore  # type: ignore[method-assign]
    if isinstance(fsm, BatchingFSM):
        own_apply_batch = fsm.apply_batch

        def apply_batch(logs: Sequence[Log]) -> Sequence[Any]:
            before(logs[0])
            refused = [cluster.refusal(log.data) for log in logs]
            kept = [log for log, no in zip(logs, refused, strict=True) if no is None or no.has_applied]
            results = own_apply_batch(kept) if kept else ()
            if len(results) != len(kept):
                return results  # the library's to complain about
            own = {log.index: answer for log, answer in zip(kept, results, strict=True)}
            answers = [no or own[log.index] for log, no in zip(logs, refused, strict=True)]
            for log, answer in zip(logs, answers, strict=True):
                if isinstance(answer, Exception) and _is_fatal(fsm, answer):
                    break  # the server stops there
                cluster.judge.applied(server, log, answer)
            runtime.enter()
            return answers

        fsm.apply_batch = apply_batch  # type: ignore[method-assign]
    else:
        fsm.apply = apply  # type: ignore[method-assign]


def _is_fatal(fsm: FSM, error: Exception) -> bool:
    """Whether ``error`` stops the server that it is raised on, and is no answer."""
    try:
        return fsm.is_fatal(error)
    except Exception:
        return True
