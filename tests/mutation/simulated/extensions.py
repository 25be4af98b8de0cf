"""Mutants that need log entries with extensions."""

from .mutant import Mutant

MUTANTS = [
    Mutant(
        "extensions-dropped-by-fast-encoder",
        "log.py",
        "self._before_data, data, after))",
        "self._before_data, data, self._stamp))",
        "the fast path of the encoder must include the extensions",
    ),
    Mutant(
        "extensions-dropped-by-apply-log",
        "raft.py",
        "self._propose(COMMAND, log.data, log.extensions, timeout, future, forward)",
        'self._propose(COMMAND, log.data, b"", timeout, future, forward)',
        "all servers agree on an entry that differs from the submitted one",
    ),
    Mutant(
        "extensions-dropped-when-read-from-disk",
        "log.py",
        "    return Log(index, term, kind, data, extensions, None, encoded)\n",
        '    return Log(index, term, kind, data, b"", None, encoded)\n',
        "an FSM that replays the log must receive the same entries as one that never restarted",
    ),
    Mutant(
        "extensions-dropped-by-follower",
        "transport/_grpc/entries.py",
        "e.data, e.extensions, None, encoded)",
        'e.data, b"", None, encoded)',
        "a follower's FSM must receive the same entries as the leader's",
    ),
    Mutant(
        "extensions-missing-from-fast-checksum",
        "core/rules/log_checksum.py",
        "        if log.type is COMMAND and not log.extensions and len(log.data) <= MAX_CRC_BYTES - _TERM.size:\n",
        "        if log.type is COMMAND and len(log.data) <= MAX_CRC_BYTES - _TERM.size:\n",
        "the checksum of a log must not depend on how its entries were batched",
    ),
    Mutant(
        "extensions-missing-from-queue-size",
        "core/state/proposals.py",
        "        size = len(proposal[1]) + len(proposal[2]) + _OVERHEAD_BYTES\n",
        "        size = len(proposal[1]) + _OVERHEAD_BYTES\n",
        "max_proposal_bytes bounds the memory of queued commands, including their extensions",
    ),
    Mutant(
        "extensions-missing-from-request-size",
        "core/state/node_log.py",
        "        remaining -= len(log.encoded)\n",
        "        remaining -= len(log.data)\n",
        "max_append_bytes bounds the size of a request, including the extensions of its entries",
    ),
    Mutant(
        "extensions-missing-from-command-limit",
        "raft.py",
        "            data, extensions = as_bytes(data), as_bytes(extensions)\n"
        "        if len(data) + len(extensions) > self._config.max_command_bytes:\n",
        "            data, extensions = as_bytes(data), as_bytes(extensions)\n"
        "        if len(data) > self._config.max_command_bytes:\n",
        "an entry that exceeds max_command_bytes may be too large for the transport",
    ),
]
