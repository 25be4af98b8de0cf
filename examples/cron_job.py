"""Run a job once per tick, although cron starts it on three machines.

Start a cluster with `pyraft dev`, and run this several times within an hour. Only the first run does the work:

    python examples/cron_job.py --servers 127.0.0.1:7100 --period 3600
"""

import argparse
import time
from collections.abc import Callable

from pyraft import Client


def run_once(client: Client, name: str, tick: int, job: Callable[[int], None]) -> bool:
    """Call ``job(tick)`` unless this tick or a later one has finished, and return whether it was called."""
    with client.lock(f"cron/{name}"):
        finished = client.get(f"cron/{name}/finished").result()
        if finished is not None and int(finished.value) >= tick:
            return False
        job(tick)
        # The compare-and-set keeps a process that has lost the lock from overwriting a later tick.
        revision = 0 if finished is None else finished.revision
        client.put(f"cron/{name}/finished", str(tick).encode(), expect=revision).result()
        return True


def send_report(tick: int) -> None:
    print("sending the report of", time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(tick)))


def main() -> None:
    parser = argparse.ArgumentParser(description="Send a report once per period.")
    parser.add_argument("--servers", required=True, help="client addresses of the members, or unix:PATH")
    parser.add_argument("--period", type=int, default=3600, help="seconds between two runs in the crontab")
    options = parser.parse_args()

    # Compute the tick before waiting for the lock, which may take until the next period.
    tick = int(time.time()) // options.period * options.period
    with Client(options.servers, timeout=60) as client:
        if not run_once(client, "report", tick, send_report):
            print("the report was already sent")


if __name__ == "__main__":
    main()
