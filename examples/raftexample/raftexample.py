"""Run one member of a replicated key-value store with an HTTP API.

Run: python raftexample.py --id 1 --cluster http://127.0.0.1:12379 --port 12380
"""

import argparse
from functools import partial
from pathlib import Path
from threading import Thread

from httpapi import Api, parse_address
from kvstore import KeyValueStore
from member import Member

from pyraft import Config, Raft, run
from pyraft.transport import Tls

SNAPSHOT_ENTRIES = 10_000


def main():
    parser = argparse.ArgumentParser(description="Run one member of a replicated key-value store.")
    parser.add_argument(
        "--id", type=int, default=1, help="position of this member in --cluster, starting at 1"
    )
    parser.add_argument(
        "--cluster", default="http://127.0.0.1:9021", help="comma-separated peer URLs of all members"
    )
    parser.add_argument("--port", type=int, default=9121, help="port of the HTTP API")
    parser.add_argument(
        "--join", action="store_true", help="join an existing cluster, which must add this member first"
    )
    parser.add_argument(
        "--secret-file", type=Path, help="the members' secret, which is required beyond loopback"
    )
    options = parser.parse_args()

    members = {str(id): parse_address(url) for id, url in enumerate(options.cluster.split(","), 1)}
    id = str(options.id)
    if id not in members:
        parser.error(f"--id must be between 1 and {len(members)}, got {id}; list this member in --cluster")
    store = KeyValueStore()
    run(
        partial(open_member, id, members, store, options.join, options.secret_file),
        partial(serve, options.port, store),
    )


def open_member(id, members, store, join, secret_file=None):
    config = Config(
        snapshot_threshold=SNAPSHOT_ENTRIES,
        snapshot_interval=5.0,  # seconds between checks of the threshold
        trailing_logs=SNAPSHOT_ENTRIES,
        catch_up_rounds=0,  # a member is added before it starts, and counts toward quorum immediately
    )
    return Raft.open(
        f"raftexample-{id}",  # the data directory, which is reused after a restart
        id=id,
        address=members[id],
        fsm=store,
        bootstrap=None if join else members,
        config=config,
        tls=secret_file and Tls.from_secret(secret_file.read_text("utf-8-sig")),
    )


def serve(port, store, raft, stopping):
    """Serve clients until a signal arrives or Raft stops, for example because the member was removed."""
    with Api(port, Member(raft), store) as api:
        Thread(target=api.serve_forever).start()
        print(f"member {raft.config.local_id} serves http://127.0.0.1:{port}", flush=True)
        stopping.wait()
        api.shutdown()


if __name__ == "__main__":
    main()
