"""Mutants of handoffs between threads, mostly lost wake-ups.

These changes are left out because another layer makes them harmless:

- A follower losing the notification of a command: ``apply`` rejects the command before it is queued.
- A replicator clearing its flag after sending: the response wakes it.
- A rejection that wakes no thread: another check follows a moment later.
"""

from __future__ import annotations

from .mutant import Edit, Mutant

MUTANTS = [
    Mutant(
        "mark-cleared-after-the-queue-was-read",
        "core/leader/append.py",
        "        node.proposals.channel.clear()\n",
        "",
        "docs/design/threads: the consumer clears the mark before it reads",
        also=(
            Edit(
                "core/leader/append.py",
                "        if not proposals:\n",
                "        node.proposals.channel.clear()\n        if not proposals:\n",
            ),
            Edit(
                "core/leader/append.py",
                "            return None  # the FSM thread sends a notification when it makes progress\n",
                "            node.proposals.channel.clear()\n            return None\n",
            ),
            Edit(
                "core/leader/append.py",
                "        if len(node.proposals):\n"
                "            node.proposals.channel.poke()  # via the inbox, so that pending RPCs are "
                "handled first\n",
                "        if len(proposals) == config.max_append_entries and len(node.proposals):\n"
                "            node.proposals.channel.poke()\n",
            ),
            # While entries are applied, the FSM's own notifications would hide the lost one.
            Edit(
                "core/node.py",
                "        if len(proposals):\n            proposals.channel.poke()\n",
                "        pass\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "mark-set-after-the-poke-was-put",
        "runtime/threads.py",
        "        self.is_marked = True\n        try:\n            self._inbox.put(self._event)\n",
        "        try:\n            self._inbox.put(self._event)\n            self.is_marked = True\n",
        "runtime.py: a mark that is set after its poke was taken stays for ever",
        threads=True,
    ),
    Mutant(
        "callers-who-come-told-by-a-poke",
        "core/leader/append.py",
        "        if not node.runtime.after_callers(node.proposals.channel.insist):\n",
        "        if not node.runtime.after_callers(node.proposals.channel.notify):\n",
        "docs/design/threads: the queue's mark is set while the leader waits for callers",
        also=(
            Edit(
                "core/leader/append.py",
                "        self.ends_at = node.runtime.now() + MAX_BATCH_DELAY\n",
                "        self.ends_at = 1e9\n",
            ),
        ),
    ),
    Mutant(
        "rest-of-the-queue-not-poked-for",
        "core/leader/append.py",
        "        if len(node.proposals):\n"
        "            node.proposals.channel.poke()  # via the inbox, so that pending RPCs are "
        "handled first\n"
        "            self.batch_delay.has_backlog = True\n",
        "",
        "hashicorp/raft D9: one batch for each wake-up, the rest waits for the next one",
        # While entries are applied, the FSM's own notifications would hide the lost one.
        also=(
            Edit(
                "core/node.py",
                "        if len(proposals):\n            proposals.channel.poke()\n",
                "        pass\n",
            ),
        ),
        threads=True,
    ),
    Mutant(
        "nobody-told-that-there-is-room",
        "core/state/proposals.py",
        "            waiting, self._waiting = self._waiting, []\n"
        "        for signal in waiting:\n"
        "            signal.set()\n"
        "        return items\n\n    def longest_wait",
        "            waiting, self._waiting = self._waiting, []\n        return items\n\n    def longest_wait",
        "proposals.py: taking wakes whoever waits for room",
        threads=True,
    ),
    Mutant(
        "future-awaited-without-the-second-look",
        "futures.py",
        '        self._queue("_wakers").append(wake)  # separate from the callbacks, which may block\n'
        "        if self._is_done:\n"
        "            return\n",
        '        self._queue("_wakers").append(wake)\n',
        "futures.py: publish first, look second",
        threads=True,
    ),
    Mutant(
        "waiters-without-the-second-look",
        "runtime/waiters.py",
        "            if holds():  # it may have become true between the first check and the append\n"
        "                return True\n",
        "",
        "waiting.py: it may come true between the look and the append",
        threads=True,
    ),
    Mutant(
        "heartbeat-thread-changes-the-term",
        "core/rpc_handlers.py",
        "    state = node.state\n    header = request.header\n",
        "    state = node.state\n    header = request.header\n    state.adopt_term(request.term)\n",
        "hashicorp/raft A5, #517: heartbeats change the term beside the main thread",
        threads=True,
    ),
    Mutant(
        "heartbeat-thread-ignores-the-term",
        "core/rpc_handlers.py",
        "        request.term != state.hard_state.term\n        or state.role",
        "        request.term < state.hard_state.term\n        or state.role",
        "hashicorp/raft A5: the fast path answers only in its own term",
        threads=True,
    ),
]
