"""Mutants of the delay with which the leader collects proposals into a batch."""

from __future__ import annotations

from .suite import Suite

BATCH_DELAY = Suite(
    "the leader delays a batch for callers that are about to propose, but no longer than necessary",
    (
        "tests/unit/core/leader/test_batch_delay.py",
        "tests/unit/runtime/test_wakeups.py",
        "tests/unit/core/state/test_proposals.py",
    ),
    (
        (
            "batch-delay-has-no-timer",
            "core/leader/leader.py",
            "        return min([self._check_quorum.check_at, self._batch_delay.ends_at, soonest, "
            "*self._peers.wake_at()])\n",
            "        return min([self._check_quorum.check_at, soonest, *self._peers.wake_at()])\n",
        ),
        (
            "batch-delay-timer-not-armed",
            "core/leader/leader.py",
            "                    wake_at = min(wake_at, self._batch_delay.ends_at)\n",
            "",
        ),
        (
            "batch-delay-restarts",
            "core/leader/append.py",
            "        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):\n",
            "        self.batch_delay.stop()\n        if self.batch_delay.start(is_rejecting):\n",
        ),
        (
            "batch-delay-despite-backlog",
            "core/leader/append.py",
            "        if had_backlog or is_rejecting:",
            "        if is_rejecting:",
        ),
        (
            "batch-delay-while-rejecting",
            "core/leader/append.py",
            "        if had_backlog or is_rejecting:\n",
            "        if had_backlog:\n",
        ),
        (
            "batch-delay-with-empty-queue",
            "core/leader/append.py",
            "        if not len(node.proposals) or node.proposals.has_at_least(",
            "        if node.proposals.has_at_least(",
        ),
        (
            "batch-delay-with-full-batch",
            "core/leader/append.py",
            " or node.proposals.has_at_least(\n"
            "            config.max_append_entries, config.max_append_bytes\n"
            "        ):\n",
            ":\n",
        ),
        (
            "full-batch-ignores-bytes",
            "core/state/proposals.py",
            "        return len(self._items) >= count or self._bytes >= size\n",
            "        return len(self._items) >= count\n",
        ),
        (
            "batch-delay-clears-notify-flag",
            "core/leader/append.py",
            "        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):\n"
            "            return\n",
            (
                "        if not self.batch_delay.stop() and self.batch_delay.start(is_rejecting):\n"
                "            node.proposals.channel.clear()\n"
                "            return None\n"
            ),
        ),
        (
            "append-after-quorum-loss",
            "core/leader/leader.py",
            "        if now >= self._batch_delay.ends_at and transition is None and self._step_down is None:\n",
            "        if now >= self._batch_delay.ends_at and self._step_down is None:\n",
        ),
        (
            "append-after-own-removal",
            "core/leader/leader.py",
            "        if now >= self._batch_delay.ends_at and transition is None and self._step_down is None:\n",
            "        if now >= self._batch_delay.ends_at and transition is None:\n",
        ),
        (
            "slow-callers-not-hurried",
            "core/leader/append.py",
            "            node.runtime.hurry_callers()\n",
            "            pass\n",
        ),
        (
            "callers-always-hurried",
            "core/leader/append.py",
            "        if elapsed > _SLOW_CALLERS[0] + _SLOW_CALLERS[1] * len(node.proposals):\n",
            "        if elapsed > 0:\n",
        ),
        (
            "slow-threshold-ignores-caller-count",
            "core/leader/append.py",
            " + _SLOW_CALLERS[1] * len(node.proposals):\n",
            ":\n",
        ),
        (
            "batch-delay-postpones-other-timers",
            "core/leader/leader.py",
            "                    wake_at = min(wake_at, self._batch_delay.ends_at)\n",
            "                    wake_at = self._batch_delay.ends_at if self._batch_delay.ends_at < "
            "1e300 else wake_at\n",
        ),
        (
            "full-queue-wakeup-suppressed",
            "core/state/proposals.py",
            "        self.channel.insist()\n",
            "        self.channel.poke()\n",
        ),
        (
            "full-queue-reported-repeatedly",
            "core/state/proposals.py",
            "        if self._reported_full:\n",
            "        if False:\n",
        ),
        (
            "pending-callers-not-detected",
            "runtime/threads.py",
            "        return self._command_chain.call_when_empty(call)\n",
            "        return False\n",
        ),
        (
            "hurry-has-no-effect",
            "runtime/threads.py",
            "        self._command_chain.hurry()\n",
            "        pass\n",
        ),
        (
            "all-signals-share-one-chain",
            "runtime/threads.py",
            "        chain = self._command_chain if is_command else self._chain\n",
            "        chain = self._command_chain\n",
        ),
        (
            "chains-never-polled",
            "core/context.py",
            "        self.runtime.look_after_callers()\n",
            "",
        ),
        (
            "callers-not-released-at-shutdown",
            "core/node.py",
            "        self._runtime.release_callers()\n",
            "",
        ),
        (
            "empty-callback-registered-too-late",
            "runtime/wakeups.py",
            ("        self._on_empty.append(call)\n        if self._is_busy():\n            return True\n"),
            (
                "        if self._is_busy():\n"
                "            self._on_empty.append(call)\n"
                "            return True\n"
                "        self._on_empty.append(call)\n"
            ),
        ),
        (
            "empty-callback-before-lane-release",
            "runtime/wakeups.py",
            (
                "                if len(self._free) < self._width:  # ``reset_lanes`` may have created "
                "surplus lanes\n"
                "                    self._free.append(None)\n"
                "                if not self._waiters:\n"
                "                    self._handle_empty()\n"
            ),
            (
                "                self._handle_empty()\n"
                "                if len(self._free) < self._width:\n"
                "                    self._free.append(None)\n"
                "                if not self._waiters:\n"
            ),
        ),
        (
            "busy-ignores-occupied-lanes",
            "runtime/wakeups.py",
            "        return bool(self._waiters) or len(self._free) < self._width\n",
            "        return bool(self._waiters)\n",
        ),
        (
            "chain-width-not-restored",
            "runtime/wakeups.py",
            "            self._width = self._usual_width\n",
            "            pass\n",
        ),
        (
            "lanes-reset-at-every-poll",
            "runtime/wakeups.py",
            "        elif now - self._last_progress_at >= _STALL_TIMEOUT:\n",
            "        else:\n",
        ),
        (
            "progressing-chain-reset",
            "runtime/wakeups.py",
            "            self._moved_at_poll, self._last_progress_at = self.moved, now\n",
            "            self._moved_at_poll = self.moved\n",
        ),
        (
            "batch-delay-waits-for-slow-chain",
            "runtime/wakeups.py",
            "self._width > self._usual_width or ",
            "",
        ),
        (
            "main-thread-uses-chain",
            "runtime/threads.py",
            "        if threading.get_ident() == self._main_ident:\n            return ThreadSignal()\n",
            "",
        ),
        (
            "general-chain-not-polled",
            "runtime/threads.py",
            "            self._command_chain.poll(now)\n            self._chain.poll(now)\n",
            "            self._command_chain.poll(now)\n",
        ),
        (
            "command-chain-not-polled",
            "runtime/threads.py",
            "            self._command_chain.poll(now)\n            self._chain.poll(now)\n",
            "            self._chain.poll(now)\n",
        ),
        (
            "full-queue-reported-only-once",
            "core/state/proposals.py",
            "            self._reported_full = False\n            self._find_oldest(first)\n",
            "            self._find_oldest(first)\n",
        ),
        (
            "nonblocking-caller-does-not-report-full",
            "core/state/proposals.py",
            "            self._report_full()\n            raise EnqueueTimeoutError(\n",
            "            raise EnqueueTimeoutError(\n",
        ),
    ),
)

SUITES = (BATCH_DELAY,)
