"""Mutants of reads with bounded staleness, and of direct read index rounds."""

from .suite import Suite

BOUNDED_STALENESS = Suite(
    "a read is no older than its max_age, and a read without an age limit needs no quorum",
    ("tests/integration/server/sessions/test_gateway.py",),
    (
        (
            "read-age-ignores-suspend",
            "server/gateway/gateway.py",
            "now = self._runtime.through_sleep()",
            "now = self._runtime.now()",
        ),
        (
            "unbounded-stale-read-needs-quorum",
            "server/gateway/gateway.py",
            "if error is None or max_age == inf:",
            "if error is None:",
        ),
    ),
)

DIRECT_ROUNDS = Suite(
    "only a quorum of responses to heartbeats sent after a read began confirms that read",
    ("tests/sim/safety/reads/test_direct_reads.py",),
    (
        (
            "direct-round-lacks-a-voter",
            "core/reads/direct.py",
            "needed = len(voters) // 2 ",
            "needed = (len(voters) - 1) // 2 ",
        ),
        (
            "direct-round-ends-at-first-response",
            "core/reads/direct.py",
            "            if current.awaited:\n",
            "            if False:\n",
        ),
        (
            "late-read-joins-direct-round",
            "core/reads/direct.py",
            "self._waiting.append(read)",
            "(self._round.reads if self._round else self._waiting).append(read)",
        ),
        (
            "direct-round-ignores-term",
            "core/reads/direct.py",
            "response.term != self._leadership.term or ",
            "",
        ),
        (
            "direct-round-ignores-sender",
            "core/reads/direct.py",
            "check_sender(replication.peer, response)",
            "pass",
        ),
        (
            "direct-round-counts-late-response",
            "core/reads/direct.py",
            "            if current is None or channel not in current.awaited:\n",
            "            if current is not None and channel not in current.awaited:\n"
            "                current.awaited[0] = channel\n            if current is None:\n",
        ),
        (
            "direct-round-ignores-configuration-change",
            "core/reads/direct.py",
            "and node.state.configurations is confirmed.configurations",
            "",
        ),
        (
            "direct-round-starts-while-unreadable",
            "core/reads/direct.py",
            "if not leadership.is_readable:",
            "if False:",
        ),
        (
            "direct-round-never-expires",
            "core/reads/direct.py",
            "            if now < self._expires_at:",
            "            if now < self._expires_at or self._round:\n                self._expires_at = now + 1",
        ),
        (
            "direct-read-does-not-wait-for-apply",
            "core/apply/waiting/pending_reads.py",
            "index <= self._applied.index\n            and not",
            "not",
        ),
        (
            "direct-read-completes-future-with-callbacks",
            "core/reads/reader.py",
            "            or future.has_callbacks\n",
            "",
        ),
    ),
)

FOLLOWER_READS = Suite(
    "a follower's request counts only where its heartbeat would, and commits only verified entries",
    ("tests/sim/safety/reads/test_follower_reads.py",),
    (
        (
            "read-request-ignores-term",
            "core/reads/direct.py",
            "request.term != self._leadership.term or ",
            "",
        ),
        ("read-request-of-foreign-log-counts", "core/reads/direct.py", " or sender.is_foreign:", ":"),
        (
            "read-request-ignores-address",
            "core/reads/direct.py",
            "request.header.addr != sender.peer.address",
            "False",
        ),
        (
            "read-request-ignores-stall",
            "core/reads/direct.py",
            "sender if sender.may_send(",
            "sender if True or sender.may_send(",
        ),
        ("read-request-lacks-a-voter", "core/reads/direct.py", "needed == 1 and", "needed <= 2 and"),
        ("read-request-of-nonvoter-counts", "core/reads/direct.py", " and sender.peer.id in voters", ""),
        (
            "read-request-counts-in-uncommitted-configuration",
            "core/reads/direct.py",
            "configurations.latest_index != configurations.committed_index or ",
            "",
        ),
        (
            "read-request-gets-no-commit",
            "core/reads/direct.py",
            "sender.match_index >= confirmed.commit",
            "True",
        ),
        ("read-request-confirms-any-leader", "core/reads/reader.py", " if is_following else 0", ""),
        ("read-request-commits-for-other-leader", "core/rpc_handlers.py", "term == verified_term and ", ""),
        ("read-request-commits-unverified-entry", "core/rpc_handlers.py", "index <= verified_index and ", ""),
        (
            "read-request-commits-older-entry",
            "core/rpc_handlers.py",
            " and state.log.term_at(index) == term:",
            ":",
        ),
    ),
)

SUITES = (BOUNDED_STALENESS, DIRECT_ROUNDS, FOLLOWER_READS)
