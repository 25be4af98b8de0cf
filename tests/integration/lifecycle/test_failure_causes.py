"""Tests that a failed server includes the cause in every exception that it raises or sets afterward."""

import errno

import pytest

from pyraft import Configuration, RaftError, RaftShutdownError
from pyraft.errors import StoreFullError
from pyraft.logstore import InmemStore
from pyraft.testing import local_cluster
from tests.support.clusters import (
    SINGLE_SERVER_TIMEOUT,
    WAIT_TIMEOUT,
    Cluster,
    Recorder,
    config,
    start_single_server,
)


class Failing(Recorder):
    def apply(self, log):
        raise OSError(errno.ENOSPC, "no room for the state")


class FullStore(InmemStore):
    is_full = False

    def store_logs(self, logs):
        if self.is_full:
            raise StoreFullError("no room for the log")
        super().store_logs(logs)

    def replace_suffix(self, logs):
        if self.is_full:
            raise StoreFullError("no room for the log")
        super().replace_suffix(logs)


def failed_state_machine():
    return start_single_server(Failing()), "no room for the state"


def full_disk():
    store = FullStore()
    cluster = Cluster(["n1"], settings=config(SINGLE_SERVER_TIMEOUT), make_store=lambda id: store).start()
    raft = cluster.leader().raft
    store.is_full = True
    return raft, "no room for the log"


CALLS = {
    "apply": lambda raft: raft.apply(b"2").result(WAIT_TIMEOUT),
    "barrier": lambda raft: raft.barrier().result(WAIT_TIMEOUT),
    "read_index": lambda raft: raft.read_index().result(WAIT_TIMEOUT),
    "verify_leader": lambda raft: raft.verify_leader().result(WAIT_TIMEOUT),
    "snapshot": lambda raft: raft.snapshot().result(WAIT_TIMEOUT),
    "add_voter": lambda raft: raft.add_voter("n2", "n2.test:1").result(WAIT_TIMEOUT),
    "leadership_transfer": lambda raft: raft.leadership_transfer().result(WAIT_TIMEOUT),
    "campaign": lambda raft: raft.campaign().result(WAIT_TIMEOUT),
    "bootstrap_cluster": lambda raft: raft.bootstrap_cluster(Configuration()).result(WAIT_TIMEOUT),
    "wait_for_leader": lambda raft: raft.wait_for_leader(WAIT_TIMEOUT),
    "wait_applied": lambda raft: raft.wait_applied(1_000, WAIT_TIMEOUT),
    "reload_config": lambda raft: raft.reload_config(raft.reloadable_config()),
}


@pytest.mark.parametrize("die", [failed_state_machine, full_disk])
def test_every_call_on_failed_server_reports_cause(die):
    raft, reason = die()
    in_flight = raft.apply(b"1")
    assert raft.wait_stopped(WAIT_TIMEOUT)

    assert reason in str(in_flight.exception(WAIT_TIMEOUT))
    for name, call in CALLS.items():
        with pytest.raises(RaftError) as raised:
            call(raft)
        assert reason in str(raised.value), f"{name}: {raised.value}"
    with pytest.raises(RaftShutdownError, match=reason):
        raft.start()


def test_error_after_clean_shutdown_has_no_cause():
    with local_cluster(Recorder, 1) as [raft]:
        raft.wait_for_leader(WAIT_TIMEOUT)

    with pytest.raises(RaftShutdownError, match=r"shut down: open it again") as raised:
        raft.wait_for_leader(WAIT_TIMEOUT)
    assert raised.value.__cause__ is None
