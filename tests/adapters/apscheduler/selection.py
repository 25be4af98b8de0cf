"""Select APScheduler's tests for any job store, and give them pyraft's. Runs inside APScheduler's test folder.

The other tests in that file look for databases at their default ports, so they must not be collected.
"""

import inspect
import os

import pytest

from pyraft.integrations.apscheduler import PyraftJobStore
from tests import test_jobstores as upstream

create_add_job = upstream.create_add_job
globals().update(
    (name, test)
    for name, test in vars(upstream).items()
    if name.startswith("test_")
    and {"jobstore", "persistent_jobstore"} & set(inspect.signature(test).parameters)
)


@pytest.fixture
def jobstore():
    store = PyraftJobStore(os.environ["PYRAFT_SERVERS"], timeout=40)
    store.start(None, "pyraft")
    yield store
    store.remove_all_jobs()
    store.shutdown()


@pytest.fixture
def persistent_jobstore(jobstore):
    return jobstore
