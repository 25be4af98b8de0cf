"""Clusters in which only some members have ``Sessions``."""

import threading

import pytest

from pyraft import FSM, ConfigError, NotAppliedError
from pyraft.server import Gateway
from pyraft.store import Sessions, Store, commands
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, Cluster, config, eventually

PUT = commands.write({"colour": b"red"})


def with_sessions():
    return Sessions(Store())


class Wrapper(FSM):
    def __init__(self):
        self.inner = with_sessions()

    def apply(self, log):
        return self.inner.apply(log)

    def snapshot(self):
        return self.inner.snapshot()

    def restore(self, source):
        self.inner.restore(source)


class OpaqueWrapper(Wrapper):
    __slots__ = ("inner",)


class MixedCluster(Cluster):
    """n1 and n2 have sessions and a gateway, n3 has neither, and n1 leads."""

    def __init__(self):
        self.pending, self.gateways = [with_sessions(), with_sessions(), Store()], {}
        super().__init__(settings=config(STABLE_TIMEOUT), fsm=lambda: self.pending.pop(0))

    def serve(self, id, fsm=None):
        self.gateways[id] = Gateway(self.members[id].raft, fsm or self.members[id].fsm)

    def replace(self, id, fsm):
        if id in self.gateways:
            self.gateways.pop(id).close()
        self.stop(id)
        self.pending.append(fsm)
        self.start(id)

    def elect(self, id):
        def leads():
            leader = self.members[id].raft.wait_for_leader(WAIT_TIMEOUT).id
            if leader != id:
                self.members[leader].raft.leadership_transfer(id).exception(WAIT_TIMEOUT)
            return all(member.raft.leader_id == id for member in self.members.values())

        eventually(leads, f"{id} leads")

    def open_session(self, id="n1"):
        return self.gateways[id].open_session(600).result(WAIT_TIMEOUT).id


@pytest.fixture
def mixed(monkeypatch, patient_probes):
    # On a busy machine, a slow response would count as silence.
    monkeypatch.setattr("pyraft.core.members.session_support._TIMEOUT", STABLE_TIMEOUT)
    monkeypatch.setattr("pyraft.core.members.session_support._PLAIN_TIMEOUT", STABLE_TIMEOUT)
    with MixedCluster().start() as cluster:
        cluster.elect("n1")
        cluster.members["n1"].raft.barrier().result(WAIT_TIMEOUT)
        cluster.serve("n1")
        cluster.serve("n2")
        yield cluster
        for gateway in cluster.gateways.values():
            gateway.close()


def test_no_session_entry_reaches_a_member_without_sessions(mixed):
    leader, follower = mixed.gateways.values()
    before = leader.raft.status().last_index
    futures = [leader.open_session(60) for _ in range(200)]  # More than a member serves at a time.
    futures += [follower.open_session(60), leader.apply(PUT, ttl=60)]
    futures += [leader.do(7, 1, 1, [PUT]), leader.end_session(7)]
    for future in futures:
        with pytest.raises(ConfigError, match="on n3 has no sessions"):
            future.result(WAIT_TIMEOUT)
    assert leader.raft.status().last_index == before
    assert follower.apply(PUT).result(WAIT_TIMEOUT)


def test_a_follower_names_a_leader_without_sessions(mixed):
    mixed.elect("n3")
    with pytest.raises(ConfigError, match="on n3 has no sessions"):
        mixed.open_session()


@pytest.mark.parametrize("change", ["stopped", "removed", "moved", "wrapped", "hidden"])
def test_the_refusal_ends_with_its_evidence(mixed, change):
    with pytest.raises(ConfigError):
        mixed.open_session()
    if change == "stopped":
        mixed.stop("n3")
    elif change == "removed":
        mixed.members["n1"].raft.remove_server("n3").result(WAIT_TIMEOUT)
    else:
        mixed.replace("n3", {"moved": with_sessions, "wrapped": Wrapper, "hidden": OpaqueWrapper}[change]())
    if change == "hidden":
        mixed.serve("n3", mixed.members["n3"].fsm.inner)
    assert mixed.open_session()


def test_a_member_that_never_responds_delays_the_first_session_but_reorders_nothing(mixed, monkeypatch):
    for name in ("_TIMEOUT", "_PLAIN_TIMEOUT"):
        monkeypatch.setattr(f"pyraft.core.members.session_support.{name}", 0.25)
    leader, is_over = mixed.gateways["n1"], threading.Event()
    mixed.members["n3"].raft._node.session_support.channel.rpc.handler = lambda _: is_over.wait(WAIT_TIMEOUT)
    first, second = leader.apply(PUT, ttl=60), leader.apply(PUT)
    assert first.result(WAIT_TIMEOUT) < second.result(WAIT_TIMEOUT)
    is_over.set()


def test_an_existing_session_is_not_refused_even_by_a_leader_that_has_yet_to_apply_it(mixed):
    may_apply = threading.Event()

    class SlowStore(Store):
        def apply_batch(self, logs):
            may_apply.wait(WAIT_TIMEOUT)
            return super().apply_batch(logs)

    mixed.gateways["n1"].apply(PUT).result(WAIT_TIMEOUT)
    mixed.stop("n3")
    session = mixed.open_session()
    mixed.replace("n3", OpaqueWrapper())  # It reports no sessions, but does not stop at one.
    mixed.replace("n2", Sessions(SlowStore()))
    mixed.serve("n2")
    mixed.elect("n2")
    early = mixed.gateways["n2"].do(session, 1, 1, [PUT]).exception(WAIT_TIMEOUT)
    may_apply.set()
    assert isinstance(early, NotAppliedError)
    assert mixed.gateways["n2"].do(session, 1, 1, [PUT]).result(WAIT_TIMEOUT).answers
    assert mixed.open_session("n2")


@pytest.mark.parametrize("damaged", ["n2", "n3"])
def test_members_with_and_without_sessions_are_compared(mixed, damaged):
    class ForgetfulStore(Store):
        def apply_batch(self, logs):
            return Store().apply_batch(logs)

    raft = mixed.members["n1"].raft
    mixed.replace(damaged, Sessions(ForgetfulStore()) if damaged == "n2" else ForgetfulStore())
    result = raft.verify_state().result(WAIT_TIMEOUT)
    assert (len(result.digests), result.divergence) == (3, None)
    raft.apply(PUT).result(WAIT_TIMEOUT)
    assert raft.verify_state().result(WAIT_TIMEOUT).divergence.members == (damaged,)
