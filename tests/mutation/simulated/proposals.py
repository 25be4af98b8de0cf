"""Mutants of queuing proposals, backpressure and resolving their futures."""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "in-flight-list-kept-across-a-step-down",
        "core/leader/inflight.py",
        "        self.in_flight: deque[InflightBatch] = deque()",
        '        self.in_flight: deque[InflightBatch] = node.__dict__.setdefault("in_flight", deque())',
        "ARCHITECTURE, idea 3: what a leader knew goes when it goes",
        also=(Edit("core/leader/inflight.py", "        self.in_flight.clear()\n", ""),),
    ),
    Mutant(
        "in-flight-futures-never-fail",
        "core/leader/leader.py",
        "        futures = self._inflight.drain() + futures_of(self._appender.taken)\n",
        "        futures = futures_of(self._appender.taken)\n",
        "docs/design/threads: whoever stops fails what it still holds (hashicorp/raft F3)",
    ),
    Mutant(
        "lost-command-succeeds",
        "core/leader/leader.py",
        "        node.notifier.fail(futures, lost)\n",
        "        for future in futures:\n            node.notifier.resolve(future)\n",
        "§8: success means that the command is committed",
    ),
    Mutant(
        "open-outcome-told-as-not-applied",
        "core/leader/leader.py",
        "        def lost() -> LeadershipLostError:\n",
        "        def lost() -> LeadershipLostError:\n"
        "            from pyraft.errors import NotLeaderError\n\n"
        "            return NotLeaderError(node.id)\n",
        "hashicorp/raft F1: leadership lost means that the outcome is open",
    ),
    Mutant(
        "unapplied-at-a-shutdown-told-as-not-applied",
        "core/apply/fsm_runner.py",
        "lambda: RaftShutdownError(outcome_unknown=True, failure=failure),",
        "lambda: RaftShutdownError(failure=failure),",
        "docs/design/threads: what is in the log may still be applied",
    ),
    Mutant(
        "partly-committed-batch-mixes-up-its-futures",
        "core/leader/inflight.py",
        "                rest = InflightBatch(batch.logs[count:], batch.futures[count:], batch.appended_at)",
        "                rest = InflightBatch(batch.logs[count:], batch.futures[: len(batch.logs) - "
        "count], batch.appended_at)",
        "docs/design/threads: futures are matched by index and term",
    ),
    Mutant(
        "uncommitted-rest-of-a-batch-applied",
        "core/leader/inflight.py",
        "            if batch.last > commit:\n",
        "            if batch.last > commit + 10**9:\n",
        "Figure 2: only entries up to commitIndex are applied",
    ),
    Mutant(
        "two-finishers-of-one-future",
        "futures.py",
        "        try:\n            del self._unclaimed\n        except AttributeError:\n            return False\n",
        "",
        "docs/design/threads: futures resolve exactly once, whoever dies",
        also=(
            Edit(
                "core/leader/inflight.py",
                "            futures.extend(batch.futures)\n",
                "            futures.extend(batch.futures)\n"
                "            self._handed = [*getattr(self, '_handed', [])[-50:], *batch.futures]\n",
            ),
            Edit(
                "core/leader/leader.py",
                "        futures = self._inflight.drain() + futures_of(self._appender.taken)\n",
                "        futures = self._inflight.drain() + futures_of(self._appender.taken)\n"
                "        handed = getattr(self._inflight, '_handed', [])\n"
                "        futures += [f for f in handed if f is not None and not f.done()]\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "batch-at-hand-forgotten-at-the-end",
        "core/apply/fsm_runner.py",
        "            self._inbox.close(self._dispose)\n            self._dispose(self._batch)\n",
        "            self._inbox.close(self._dispose)\n",
        "hashicorp/raft F3: entries that were taken when the FSM thread ends are never resolved",
        threads=True,
    ),
    Mutant(
        "fsm-queue-not-drained-at-the-end",
        "core/apply/fsm_runner.py",
        "            self.stopping = True\n            self._inbox.close(self._dispose)\n",
        "            self.stopping = True\n",
        "docs/design/threads: every hand-over is put, then look whether the receiver has closed (hashicorp/raft F3)",
        threads=True,
    ),
    Mutant(
        "waiting-commands-forgotten-at-the-end",
        "core/node.py",
        "        context.notifier.fail(futures_of(waiting), make_error)\n",
        "",
        "hashicorp/raft F3: every queue is drained when a server stops",
    ),
    Mutant(
        "barrier-answered-at-its-commit",
        "core/leader/inflight.py",
        "            node.fsm.committed(logs, futures)\n",
        "            from pyraft.log import LogType\n\n"
        "            for log, future in zip(logs, futures, strict=True):\n"
        "                if log.type is LogType.BARRIER and future is not None:\n"
        "                    node.notifier.resolve(future)\n"
        "            node.fsm.committed(logs, futures)\n",
        "Raft.barrier: resolves once every earlier command is applied (hashicorp/raft: AppliedIndex is not)",
    ),
    Mutant(
        "refused-requests-still-counted-as-waiting",
        "core/context.py",
        "            waiting = self._waiting_rpc_bytes + size_bytes\n"
        "            if waiting > limit and self._waiting_rpc_bytes:\n",
        "            before, waiting = self._waiting_rpc_bytes, self._waiting_rpc_bytes + size_bytes\n"
        "            self._waiting_rpc_bytes = waiting\n"
        "            if waiting > limit and before:\n",
        "1 and 7: the counter is raised before the check that may refuse",
    ),
    Mutant(
        "unapplied-bytes-never-given-back",
        "core/leader/append.py",
        "            self._unapplied_bytes -= self._unapplied.popleft()[1]\n",
        "            self._unapplied.popleft()\n",
        "7: a counter leaks; the leader stops taking commands after 64 MB",
    ),
    Mutant(
        "bytes-of-taken-commands-never-given-back",
        "core/state/proposals.py",
        "        self._bytes -= size\n        return taken\n",
        "        return taken\n",
        "7: a counter leaks where a part of the queue is taken, not where all of it is",
    ),
    Mutant(
        "leader-without-room-woken-only-for-a-full-batch",
        "core/node.py",
        "        if len(proposals):\n            proposals.channel.poke()\n",
        "        config = self.context.config\n"
        "        if proposals.has(config.max_append_entries, config.max_append_bytes):\n"
        "            proposals.channel.poke()\n",
        "1: the last commands of a burst that reached max_uncommitted_entries wait until another one comes",
    ),
    Mutant(
        "bytes-of-abandoned-requests-stay-waiting",
        "core/context.py",
        "                if isinstance(event, IncomingRpc):\n"
        "                    self.release_rpc_bytes(event.size_bytes)\n",
        "                if isinstance(event, IncomingRpc) and not event.abandoned:\n"
        "                    self.release_rpc_bytes(event.size_bytes)\n",
        "7: requests whose callers gave up stay counted, until the server tells everybody that it is busy",
    ),
    Mutant(
        "last-applied-batch-still-counts-as-unapplied",
        "core/leader/append.py",
        "self._unapplied[0][0] <= applied:",
        "self._unapplied[0][0] < applied:",
        "7: the newest batch stays counted at rest, and after a large one the leader takes no more commands",
    ),
    Mutant(
        "command-larger-than-a-batch-blocks-the-queue",
        "core/state/proposals.py",
        "if count and (count >= max_count or size + proposal_size > max_bytes):",
        "if count >= max_count or size + proposal_size > max_bytes:",
        "1: a command above max_append_bytes is never taken, and all commands behind it wait with it",
    ),
    Mutant(
        "bytes-of-refused-commands-count-as-waiting",
        "core/state/proposals.py",
        "            count, size = len(items), size + self._bytes\n",
        "            self._bytes += size\n            count, size = len(items), self._bytes\n",
        "7: commands that found the queue full stay counted, and afterwards an empty queue looks full",
    ),
    Mutant(
        "one-applied-batch-given-back-at-a-time",
        "core/leader/append.py",
        "        while self._unapplied and self._unapplied[0][0] <= applied:\n",
        "        if self._unapplied and self._unapplied[0][0] <= applied:\n",
        "7: applied batches still count as unapplied, and a leader near its limit holds commands "
        "back with nothing to do",
    ),
    Mutant(
        "questions-of-members-counted-as-waiting-for-main",
        "core/node.py",
        "        if isinstance(request, AskRequest):\n"
        "            self.app_rpc.receive(rpc, request)\n"
        "            return\n",
        "",
        "7: the bytes of every question of another member stay counted, until the server refuses all "
        "entries as busy",
        also=(
            Edit(
                "core/node.py",
                "            return\n        self._inbox.put(rpc)\n",
                "            return\n"
                "        if isinstance(request, AskRequest):\n"
                "            self.app_rpc.receive(rpc, request)\n"
                "            return\n"
                "        self._inbox.put(rpc)\n",
            ),
        ),
    ),
]
