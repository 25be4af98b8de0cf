"""Clusters whose members all start from one program and one list of voters, as under an orchestrator."""

from contextlib import ExitStack

import pytest

from pyraft import Raft
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT, Recorder, config, eventually, settle
from tests.support.ports import free_addresses


class Fleet:
    """Servers with one-letter IDs, so that a string is a list of voters."""

    def __init__(self, home, host, stack):
        self._home, self._host, self._stack = home, host, stack
        self._addresses = dict(zip("abcde", free_addresses(5), strict=True))
        self._scopes = {}
        self._written = []
        self.rafts = {}
        self.fsms = {}

    def voters(self, ids):
        return {id: self._addresses[id] for id in ids}

    def start(self, ids):
        """Start the listed servers that are not running."""
        for id in sorted(set(ids) - self.rafts.keys()):
            self._scopes[id] = scope = self._stack.enter_context(ExitStack())
            settings = {
                "id": id,
                "address": self._addresses[id],
                "fsm": Recorder(),
                "bootstrap": self.voters(ids),
                "config": config(),
            }
            if self._host == "Server":
                raft = scope.enter_context(Server(self._home / id, clients="127.0.0.1:0", **settings)).raft
            else:
                raft = scope.enter_context(Raft.open(self._home / id, **settings))
            self.rafts[id] = raft
            self.fsms[id] = settings["fsm"]

    def stop(self, id):
        del self.rafts[id], self.fsms[id]
        self._scopes.pop(id).close()

    def change(self, ids, timeout=WAIT_TIMEOUT):
        self.rafts[ids[0]].change_members(self.voters(ids), timeout).result(2 * WAIT_TIMEOUT)

    def check(self, ids):
        """Stop the unlisted servers, and check that the listed ones vote and have every write."""
        for id in self.rafts.keys() - set(ids):
            self.stop(id)
        leader = settle(self.rafts.values())
        assert {voter.id for voter in leader.status().configuration.voters} == set(ids)
        self._written.append(ids.encode())
        leader.apply(ids.encode()).result(WAIT_TIMEOUT)
        eventually(
            lambda: all(fsm.applied == self._written for fsm in self.fsms.values()), "all have every write"
        )

    def stop_a_follower(self):
        """Return the ID of the stopped follower, and the IDs of the remaining servers."""
        leader = settle(self.rafts.values())
        dead = next(id for id, raft in self.rafts.items() if raft is not leader)
        self.stop(dead)
        return dead, "".join(self.rafts)


@pytest.fixture
def fleet(request, tmp_path):
    with ExitStack() as stack:
        fleet = Fleet(tmp_path, getattr(request, "param", "Raft.open"), stack)
        fleet.start("abc")
        fleet.check("abc")
        yield fleet


each_host = pytest.mark.parametrize("fleet", ["Raft.open", "Server"], indirect=True)


@each_host
def test_a_cluster_grows_shrinks_and_takes_back_a_removed_server(fleet, caplog):
    for ids in ("abcde", "abc", "abd"):
        fleet.start(ids)
        fleet.change(ids)
        fleet.check(ids)
    assert "move its data" not in caplog.text
    assert "must start with an empty" not in caplog.text


@each_host
def test_a_dead_voter_is_replaced_if_it_is_removed_first(fleet):
    _, alive = fleet.stop_a_follower()
    fleet.start(alive + "d")
    fleet.change(alive)
    fleet.change(alive + "d")
    fleet.check(alive + "d")


def test_new_servers_wait_to_be_added_although_they_are_a_majority_of_the_list(fleet):
    fleet.start("ade")
    for id in "de":
        raft = fleet.rafts[id]
        (problem,) = eventually(
            lambda raft=raft: [text for text in raft.status().problems if "does not include" in text],
            "the server has found the cluster",
        )
        assert "waiting to be added" in problem and "change_members()" in problem
        assert raft.last_index == 0


def test_a_new_server_is_added_although_a_voter_is_dead(fleet):
    _, alive = fleet.stop_a_follower()
    fleet.start(alive + "d")

    fleet.change(alive + "d")

    fleet.check(alive + "d")


def test_a_list_of_only_empty_servers_founds_another_cluster(fleet):
    fleet.start("de")
    leader = settle([fleet.rafts["d"], fleet.rafts["e"]])
    assert [voter.id for voter in leader.status().configuration.voters] == ["d", "e"]
    assert fleet.fsms["d"].applied == []
