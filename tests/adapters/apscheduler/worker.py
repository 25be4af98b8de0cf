"""A web worker: ``worker.py SERVERS FILE`` schedules a job for every second, and appends its runs to FILE."""

import logging
import os
import sys

from apscheduler.events import EVENT_JOB_EXECUTED
from apscheduler.schedulers.background import BackgroundScheduler

from pyraft import RaftError


def record(event):
    with open(sys.argv[2], "a") as file:
        file.write(f"{event.scheduled_run_time.timestamp():.0f} {os.getpid()}\n")


logging.basicConfig(format="%(asctime)s %(process)d %(message)s")
scheduler = BackgroundScheduler(
    jobstores={"default": {"type": "pyraft", "servers": sys.argv[1], "ttl": "2", "timeout": "2"}},
    job_defaults={"misfire_grace_time": None, "coalesce": False, "max_instances": 100},
    timezone="UTC",
)
scheduler.add_listener(record, EVENT_JOB_EXECUTED)
scheduler.start()
while True:
    try:
        scheduler.add_job("time:time", "cron", second="*", id="tick", replace_existing=True)
        break
    except RaftError:  # The timeout is short for a busy machine.
        continue
print("started", flush=True)
sys.stdin.read()
is_alive = scheduler._thread.is_alive()
scheduler.shutdown()
sys.exit(0 if is_alive else "the scheduler's thread had died")
