"""Simulated faults in which an operator adds a server whose log does not belong to this cluster.

The foreign log has the same indexes and terms as the cluster's log, so Raft's own consistency check cannot expose it.
"""

import random
from functools import partial

from ...configuration import Configuration, Server, encode_configuration
from ...core.rules.election import HardState
from ...core.state.node_state import HARD_STATE_KEY, encode_hard_state
from ...errors import RaftError
from ...log import Log, LogType
from ...messages import AskRequest, Request, RequestPreVoteRequest, StandingRequest
from ...transport.base import ask_peer
from ..checkers.futures import ApiCallKind
from ..harness.calls import call_api
from .base import Fault
from .membership import _any_target
lazy from ..cluster import SimCluster, SimServer

_MIN_ENTRIES = 4
_STRAY_TIMEOUT = 0.1  # virtual seconds
_RESPONSE_TIMEOUT = 4.0  # virtual seconds that an operator waits for a response


class _ForeignLog(Fault):
    """A new server starts with a foreign log, and is rejected when an operator adds it.

    Healing the fault gives the server an empty disk.
    """

    def begin(self, cluster: SimCluster, rng: random.Random) -> None:
        self._foreign_server: SimServer | None = None
        self._has_foreign_log = False
        self._pending_adds = 0  # number of requests to add the server that are still in flight

    def strike(self, cluster: SimCluster, rng: random.Random) -> None:
        committed = cluster.checker.committed
        if self._has_foreign_log or len(committed) <= _MIN_ENTRIES or committed.has_gaps:
            return
        if self._foreign_server is None:
            self._foreign_server = cluster.add_server()
        server = self._foreign_server
        if self._pending_adds or not cluster.checker.voter_sets.is_forgotten(server.id):
            return  # After an earlier injection, it may have joined with an empty disk and now be needed.
        logs = self.log_for(server, committed[1 : rng.randint(_MIN_ENTRIES, len(committed) - 1) + 1], rng)
        if logs is None:
            return
        self._has_foreign_log = True
        self._pending_adds += 1
        cluster.start_with(server, logs, [(HARD_STATE_KEY, encode_hard_state(HardState(logs[-1].term)))])
        cluster.askers.append(
            cluster.scheduler.spawn(f"{self.name}-{server.incarnation}", partial(self._add, cluster, rng))
        )

    def relent(self, cluster: SimCluster, rng: random.Random) -> None:
        if self._has_foreign_log and self._foreign_server is not None and not self._foreign_server.is_frozen:
            self._has_foreign_log = False
            # Another operator may have emptied the disk already, and added the server.
            if cluster.checker.foreign_logs.is_foreign(self._foreign_server.id):
                cluster.renew(self._foreign_server)

    def _add(self, cluster: SimCluster, rng: random.Random) -> None:
        server = self._foreign_server
        assert server is not None
        method_name = rng.choice(["add_voter", "add_nonvoter"])
        call_api(
            cluster,
            _any_target(cluster, rng),
            ApiCallKind.CHANGE,
            lambda raft: getattr(raft, method_name)(server.id, server.address, timeout=_RESPONSE_TIMEOUT / 2),
            _RESPONSE_TIMEOUT,
        )
        self._pending_adds -= 1

    def log_for(self, server: SimServer, committed: list[Log], rng: random.Random) -> list[Log] | None:
        """Build a foreign log from a prefix of the committed log, or return None if that is impossible."""
        raise NotImplementedError


class OtherClustersDisk(_ForeignLog):
    """A server from another cluster has a log with the same indexes and terms but different contents."""

    name = "other cluster's disk"

    def _add(self, cluster: SimCluster, rng: random.Random) -> None:
        self._send_stray_request(cluster, rng)
        super()._add(cluster, rng)

    def _send_stray_request(self, cluster: SimCluster, rng: random.Random) -> None:
        """Send a member a request that was meant for the server with its ID in the other cluster."""
        sender, member = self._foreign_server, rng.choice(list(cluster.servers.values()))
        if sender is None or not sender.is_serving or not member.is_serving:
            return
        node, incarnation, state = sender.raft._node.context, member.incarnation, member.raft._state
        if not state.cluster_id:
            return
        # These are harmless if the member has lost its disk, and thus its cluster ID, when they arrive.
        requests: list[Request] = [
            AskRequest(node.header, member.id),
            StandingRequest(node.header),
            RequestPreVoteRequest(node.header, 0, 0, 0),
        ]
        request, peer = rng.choice(requests), Server(member.id, member.address)
        try:
            response = ask_peer(node.transport, peer, request, _STRAY_TIMEOUT, b"other cluster")
        except RaftError:
            return
        if member.incarnation == incarnation and state.cluster_id:
            cluster.checker.violate("I15", f"another cluster received {response} from {member.id}")

    def log_for(self, server: SimServer, committed: list[Log], rng: random.Random) -> list[Log] | None:
        # The second voter does not exist, so this server can never become leader or serve reads.
        members = Configuration((Server(server.id, server.address), Server("gone", "gone:7000")))
        first = Log(1, committed[0].term, LogType.CONFIGURATION, encode_configuration(members))
        return [
            first,
            *(log if log.type is not LogType.CONFIGURATION else _barrier(log) for log in committed[1:]),
        ]


class DifferingEntry(_ForeignLog):
    """One bit of an old entry differs from the cluster's log, but its checksum on disk is valid."""

    name = "differing entry"

    def log_for(self, server: SimServer, committed: list[Log], rng: random.Random) -> list[Log] | None:
        # Alter an entry up to a power-of-two index, where every server keeps the log checksum even after compaction.
        end = 1 << len(committed).bit_length() - 1
        commands = [log for log in committed[:end] if log.type is LogType.COMMAND and log.data]
        if not commands:
            return None
        extended = [log for log in commands if log.extensions]
        original = rng.choice(extended if extended and rng.random() < 0.5 else commands)
        data = bytearray(original.data + original.extensions)
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        flipped = Log(
            original.index,
            original.term,
            original.type,
            bytes(data[: len(original.data)]),
            bytes(data[len(original.data) :]),
            original.appended_at,
        )
        return [flipped if log is original else log for log in committed]


def _barrier(log: Log) -> Log:
    return Log(log.index, log.term, LogType.BARRIER)
