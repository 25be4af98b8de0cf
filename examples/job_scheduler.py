"""Process a job queue while servers stop and a worker is killed.

Run: python examples/job_scheduler.py
"""

import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from tempfile import TemporaryDirectory

from pyraft import Client, RaftError
from pyraft.server import Server

PAGES = 20
SESSION_TTL = 3.0  # seconds without a keepalive after which a worker loses its job and its lock


def work(name: str, servers: str) -> None:
    """Process jobs until SIGTERM arrives or the parent process exits. The current job is finished first."""
    parent, stopping = os.getppid(), threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    with Client(servers, ttl=SESSION_TTL) as client:
        while not stopping.is_set() and os.getppid() == parent:
            try:
                print_next_page(client, name)
            except RaftError as error:  # the job was requeued, or will be when the session expires
                print(f"{name} failed to process a job, continuing: {error}", file=sys.stderr)


def print_next_page(client: Client, name: str) -> None:
    job = client.queue("jobs").take(timeout=0.2).result()
    if job is None:
        return
    with job, client.lock("printer", note=name.encode()) as printer:
        page = f"printed/{job.item.decode()}"
        if job.attempt > 1 and client.get(page).result():
            return  # the previous worker printed the page but failed before acknowledging the job
        time.sleep(0.05)  # stands in for the real work
        printer.check()  # raises if the lock was lost
        client.add(page).result()


def main(port: int) -> None:
    members = {f"n{number}": f"127.0.0.1:{port + number}" for number in range(1, 6)}
    initial = {id: members[id] for id in ("n1", "n2", "n3")}
    with TemporaryDirectory() as data_dir, ExitStack() as stack:

        def serve(id: str) -> Server:
            options = {"bootstrap": initial} if id in initial else {"join": members["n1"]}
            server = Server(f"{data_dir}/{id}", id=id, address=members[id], clients="127.0.0.1:0", **options)
            return stack.enter_context(server)

        servers = {id: serve(id) for id in initial}
        addresses = ",".join(server.clients for server in servers.values())
        client = stack.enter_context(Client(addresses, timeout=60))
        jobs = client.queue("jobs")

        for server in servers.values():  # a new cluster tolerates a failure only once all have caught up
            server.raft.read_index(timeout=30).result()
        leader = servers["n1"].raft.wait_for_leader(timeout=30).id
        submitted = [jobs.put(b"page %02d" % number) for number in range(1, PAGES + 1)]
        servers[leader].stop()  # the client retries pending requests, and the servers deduplicate them
        print("submitted while the leader stopped:", len({job.result() for job in submitted}), "jobs")
        servers[leader] = serve(leader)

        workers = {}
        for name in ("worker-1", "worker-2"):
            workers[name] = subprocess.Popen([sys.executable, __file__, "work", name, addresses])
            stack.callback(workers[name].kill)
            # Waiting before worker-2 starts keeps it from taking all the jobs.
            while [holder.note for holder in client.lock("printer").holders().result()] != [b"worker-1"]:
                time.sleep(0.01)
        workers["worker-1"].kill()
        print("killed worker-1 while it held the printer lock")

        servers |= {id: serve(id) for id in ("n4", "n5")}
        while len(servers["n5"].raft.status().configuration.voters) < len(members):
            time.sleep(0.01)
        print("servers:", *members)

        while len(printed := client.list("printed/").result()) < PAGES:
            time.sleep(0.1)
        workers["worker-2"].terminate()
        print("worker-2 finished its job and exited with code", workers["worker-2"].wait())
        print("printed:", len(printed), "pages, each once:", {entry.value for entry in printed} == {b"1"})


if __name__ == "__main__":
    if sys.argv[1:2] == ["work"]:
        work(*sys.argv[2:])
    else:
        main(int(sys.argv[1]) if sys.argv[1:] else 7300)
