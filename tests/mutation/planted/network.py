"""Mutants of dead connection detection and replication over slow links."""

from .suite import Suite

DEAD_CONNECTIONS = Suite(
    "a dead connection is detected, and a slow peer is not mistaken for a dead one",
    ("tests/integration/transport/test_dead_connections.py",),
    (
        (
            "upload-connection-not-checked",
            "transport/tcp_transport.py",
            "            upload.check_connection()\n",
            "",
        ),
        (
            "full-receive-window-treated-as-dead",
            "transport/_tcp/connection.py",
            "is_due = unacknowledged > 0 or probes > 1",
            "is_due = True",
        ),
        (
            "window-probes-ignored",
            "transport/_tcp/connection.py",
            "is_due = unacknowledged > 0 or probes > 1",
            "is_due = unacknowledged > 0",
        ),
        ("grpc-ping-not-sent", "transport/grpc_transport.py", "            upload.check_connection()\n", ""),
        (
            "grpc-keepalive-not-set",
            "transport/_grpc/options.py",
            '            ("grpc.keepalive_time_ms", _RARE_PINGS_MS),\n',
            "",
        ),
        (
            "grpc-dead-timeout-not-capped",
            "transport/_grpc/options.py",
            "min(milliseconds, int(DEAD_SECONDS * 1000))",
            "milliseconds",
        ),
    ),
)

SLOW_LINKS = Suite(
    "a link that carries heartbeats eventually carries every message, and a dead link is detected soon",
    ("tests/unit/core/replication/test_replicator.py",),
    (
        (
            "slow-link-timeout-not-raised",
            "core/replication/flow_control.py",
            "        return 2 * self._replication.leadership.config.election_timeout * self.slowness\n",
            "        return 2 * self._replication.leadership.config.election_timeout\n",
        ),
        (
            "slow-link-request-size-not-reduced",
            "core/replication/append_entries.py",
            "config.max_append_bytes // slowness",
            "config.max_append_bytes",
        ),
        (
            "slowness-decays-immediately",
            "core/replication/flow_control.py",
            "        elif received_at - self._slow_at > _SLOWNESS_DECAY_TIMEOUTS * timeout / "
            "self.slowness:\n",
            "        else:\n",
        ),
        (
            "slowness-never-decays",
            "core/replication/flow_control.py",
            "            self.slowness //= 2\n",
            "            pass\n",
        ),
    ),
)

FAILOVER = Suite(
    "a leader that is gone is replaced at once, and one that is running is not",
    ("tests/sim/scenarios/test_failover.py",),
    (
        ("refusal-trusted-without-pre-vote", "core/node.py", " or not self.context.config.pre_vote", ""),
        ("stale-refusal-trusted", "core/roles/follower.py", " or term != state.hard_state.term", ""),
        ("turn-kept-after-pre-vote", "core/roles/follower.py", "self._has_alternative(event)", "False"),
        ("rival-ignored", "core/roles/candidate.py", "self._on_rival(request)", "pass"),
        ("votes-not-requested-again", "core/roles/candidate.py", "elif is_ahead:", "elif False:"),
        (
            "rival-always-preferred",
            "core/roles/candidate.py",
            "node.state.role is RaftState.FOLLOWER",
            "True",
        ),
        ("silent-leader-awaited", "core/context.py", "self.transport.forget(server)", "pass"),
        ("lost-response-awaited", "core/forwarding/commands.py", "(self._must_query or ", "("),
    ),
)

GRPC_READS = Suite(
    "the pipelines that confirm reads are independent of entries, bounded, and opened only where they help",
    ("tests/integration/transport/test_grpc_reads.py", "tests/sim/safety/reads/test_direct_reads.py"),
    (
        ("reads-queue-behind-entries", "transport/grpc_transport.py", "Lane.CONTROL if", "Lane.BULK if"),
        (
            "older-heartbeat-stream-kept",
            "transport/grpc_transport.py",
            "self._heartbeats.identify(stream, pending.sender)",
            "pass",
        ),
        (
            "heartbeat-worker-not-woken",
            "transport/grpc_transport.py",
            "lambda: pending.responded.set()",
            "pending.responded.set",
        ),
        ("unsupported-pipeline-reopened", "core/reads/direct.py", "if channel.is_unsupported:", "if False:"),
        (
            "pipeline-opened-to-slow-peer",
            "core/reads/direct.py",
            "replication.round_trip_s >= ROUND_TIMEOUT",
            "False",
        ),
    ),
)

SUITES = (DEAD_CONNECTIONS, SLOW_LINKS, FAILOVER, GRPC_READS)
