"""Mutants of handoffs between threads, mostly lost wake-ups.

These changes are left out because another layer makes them harmless:

- A follower losing the notification of a command: ``apply`` rejects the command before it is queued.
- A replicator clearing its flag after sending: the response wakes it.
- A rejection that wakes no thread: another check follows a moment later.
"""

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "notify-flag-cleared-after-read",
        "core/leader/append.py",
        "        node.proposals.channel.clear()\n",
        "",
        "docs/design/threads.md: the consumer clears the pending flag before it reads the state",
        also=(
            Edit(
                "core/leader/append.py",
                "        if not proposals:\n",
                "        node.proposals.channel.clear()\n        if not proposals:\n",
            ),
            Edit(
                "core/leader/append.py",
                "        if not entries or not size:\n",
                "        if not entries or not size:\n            node.proposals.channel.clear()\n",
            ),
            Edit(
                "core/leader/append.py",
                "        if len(node.proposals) or node.forwarded_requests:\n",
                "        if (len(logs) == config.max_append_entries and len(node.proposals)) "
                "or node.forwarded_requests:\n",
            ),
            # While entries are applied, the FSM's own notifications would hide the lost one.
            Edit(
                "core/node.py",
                "        if len(proposals) or self.context.forwarded_requests:\n            proposals.channel.poke()\n",
                "        pass\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "notify-flag-set-after-send",
        "runtime/threads.py",
        "        self.is_marked = True\n        try:\n            self._inbox.put(self._event)\n",
        "        try:\n            self._inbox.put(self._event)\n            self.is_marked = True\n",
        "a pending flag that is set after its event was consumed is never cleared",
        threads=True,
    ),
    Mutant(
        "batch-delay-wakeup-suppressed",
        "core/leader/batch_delay.py",
        "        if not node.runtime.after_callers(node.proposals.channel.insist):\n",
        "        if not node.runtime.after_callers(node.proposals.channel.poke):\n",
        "the pending flag stays set during a batch delay, so an ordinary notification is dropped",
        also=(Edit("core/leader/batch_delay.py", "node.runtime.now() + MAX_BATCH_DELAY", "1e9"),),
    ),
    Mutant(
        "queued-proposals-not-renotified",
        "core/leader/append.py",
        "        if len(node.proposals) or node.forwarded_requests:\n"
        "            node.proposals.channel.poke()  # via the inbox, so that pending RPCs are "
        "handled first\n"
        "            self.batch_delay.on_backlog()\n",
        "",
        "the leader takes one batch per wake-up, so it must notify itself if proposals remain",
        # While entries are applied, the FSM's own notifications would hide the lost one.
        also=(
            Edit(
                "core/node.py",
                "        if len(proposals) or self.context.forwarded_requests:\n            proposals.channel.poke()\n",
                "        pass\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "blocked-proposers-not-woken",
        "core/state/proposals.py",
        "            waiting, self._waiting = self._waiting, []\n"
        "        for signal in waiting:\n"
        "            signal.set()\n"
        "        return items\n\n    def longest_wait",
        "            waiting, self._waiting = self._waiting, []\n        return items\n\n    def longest_wait",
        "draining the proposal queue must wake the callers that wait for capacity",
        threads=True,
    ),
    Mutant(
        "future-not-rechecked-after-registering",
        "futures.py",
        '            self._queue("_wakers").append(signal.set)  # separate from the callbacks, which may block\n'
        "        if self._is_done:\n"
        "            return\n",
        '            self._queue("_wakers").append(signal.set)\n',
        "a future may finish between the first check and the registration of the waiter",
        threads=True,
    ),
    Mutant(
        "condition-not-rechecked-after-registering",
        "runtime/waiters.py",
        "            self.signals.append(signal)\n            if holds():\n                return True\n",
        "            self.signals.append(signal)\n",
        "a condition may become true between the first check and the registration of the waiter",
        threads=True,
    ),
    Mutant(
        "heartbeat-thread-changes-term",
        "core/rpc_handlers.py",
        "    state = node.state\n    header = request.header\n",
        "    state = node.state\n    header = request.header\n    state.adopt_term(request.term)\n",
        "only the main thread may change the term (hashicorp/raft #517)",
        threads=True,
    ),
    Mutant(
        "heartbeat-thread-ignores-higher-term",
        "core/rpc_handlers.py",
        "        request.term != state.hard_state.term\n        or state.role",
        "        request.term < state.hard_state.term\n        or state.role",
        "the heartbeat fast path may respond only in the server's current term",
        threads=True,
    ),
]
