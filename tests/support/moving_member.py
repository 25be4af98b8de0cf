"""A member process that runs under ``Raft.open`` or ``Server``, on this code or that of a release.

The arguments are the directory, the ID, the way to run and the members as JSON. Each line of the
input names a request, and gets one line of JSON.
"""

import json
import sys

from pyraft import FSM, Config, Raft
from pyraft.errors import RaftError
from pyraft.server import Server
from pyraft.store import Sessions

TIMEOUT = 30
STABLE = Config(heartbeat_timeout=2.0, election_timeout=2.0, leader_lease_timeout=2.0)
"""Timers that outlast a stall. A released member cannot import them from the other test helpers."""


class Journal(FSM):
    def __init__(self):
        self.items = []

    def apply(self, log):
        self.items.append(log.data.decode())

    def snapshot(self):
        return json.dumps(self.items).encode()

    def restore(self, source):
        self.items = json.load(source)

    def digest(self):
        return self.snapshot()


def respond(raft, server, journal, request):
    match request:
        case ["apply", *items]:
            futures = {item: raft.apply(item.encode(), timeout=TIMEOUT, forward=True) for item in items}
            return [item for item, future in futures.items() if future.exception() is None]
        case ["client", item]:
            return server.client().apply(item.encode()).result()
        case ["items"]:
            return raft.read(lambda _: list(journal.items), timeout=TIMEOUT).result()
        case ["campaign"]:
            if (
                raft.leader_id is None
            ):  # Another member's timer may have won, and no campaign would then succeed.
                raft.campaign().result(TIMEOUT)
            return raft.leader_id is not None
        case ["lead", id]:
            return raft.leader_id == id or raft.leadership_transfer(id).result(TIMEOUT)
        case ["verify"]:
            result = raft.verify_state().result()
            return [sorted(result.digests), result.divergence and result.divergence.members]
        case ["diverged"]:
            return [report.members for report in raft.status().divergences]
    raise ValueError(request)


def main(directory, id, way, members):
    journal, members = Journal(), json.loads(members)
    options = {"id": id, "address": members[id], "bootstrap": members, "config": STABLE}
    if way == "server":
        member = Server(directory, clients="127.0.0.1:0", fsm=journal, **options)
    else:
        member = Raft.open(directory, fsm=Sessions(journal) if way == "sessions" else journal, **options)
    # A member whose response is late is assumed to have sessions. The releases lack this check.
    if check := sys.modules.get("pyraft.core.members.session_support"):
        check._TIMEOUT = check._PLAIN_TIMEOUT = STABLE.heartbeat_timeout
    with member:
        for line in sys.stdin:
            try:
                response = respond(member.raft if way == "server" else member, member, journal, line.split())
            except RaftError as error:
                response = {"error": str(error)}
            print(json.dumps(response), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
