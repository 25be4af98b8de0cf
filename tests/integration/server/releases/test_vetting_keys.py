"""A state with keys of ``call_once`` does not reach a running member that says that it cannot load them."""

from uuid import UUID

import pytest

from pyraft import ConfigError, Log, Replicated, Sessions, command
from pyraft.store import encode_call
from pyraft.store.domain.calls import ONCE_ELEMENT, encode_once
from pyraft.testing.faults.restore import restore
from tests.support.gateways import followers, scenario
from tests.support.sessions_on_disk import persisted

pytestmark = pytest.mark.quick


class Shop(Replicated):
    def __init__(self):
        self.count = 0

    @command
    def add(self, units):
        self.count += units


def backup(call):
    state = Sessions(Shop())
    state.apply(Log(1, 1, data=call))
    return persisted(state.snapshot())


WITH_KEYS, WITHOUT_KEYS = backup(encode_once(1, UUID(int=1), Shop.add, 7)), backup(encode_call(Shop.add, 7))
LACKS_KEYS = {"lacks": [ONCE_ELEMENT]}


def answer_about_keys(manifests, answer):
    describe = manifests.describe
    manifests.describe = lambda version, elements: (
        answer if elements == [[*ONCE_ELEMENT]] else describe(version, elements)
    )


def count_of(sim):
    sim.cluster.run(1)
    return {server.fsm.fsm.count for server in sim.cluster.servers.values() if server.is_up}


def test_restore_with_keys_names_the_members_that_lack_them():
    with scenario(store=Shop) as sim:
        old = followers(sim)[0]
        answer_about_keys(sim.gateway(old).versions.manifests, LACKS_KEYS)

        error = restore(sim.cluster, sim.cluster.leader(), WITH_KEYS, as_backup=True).error
        assert f"Deploy that class on {old.id}" in str(error) and count_of(sim) == {0}

        assert restore(sim.cluster, sim.cluster.leader(), WITHOUT_KEYS, as_backup=True).error is None
        assert count_of(sim) == {7}


def test_member_that_is_down_does_not_prevent_a_restore_with_keys():
    with scenario(store=Shop) as sim:
        sim.cluster.crash(followers(sim)[0])
        assert restore(sim.cluster, sim.cluster.leader(), WITH_KEYS, as_backup=True).error is None
        assert count_of(sim) == {7}


def test_class_that_has_since_got_its_own_snapshots_still_restores_its_keys():
    class Wrapped(Shop):
        def restore(self, source):
            super().restore(source)

    with scenario(store=Wrapped) as sim:
        assert restore(sim.cluster, sim.cluster.leader(), WITH_KEYS, as_backup=True).error is None
        assert count_of(sim) == {7}


def test_server_that_lacks_keys_is_added_only_to_a_state_without_them():
    with scenario(store=Shop) as sim:
        server = followers(sim)[0]
        manifests = sim.gateway(server).versions.manifests

        def add():
            return sim.wait(sim.gateway().change("add", server.id, server.raft.status().address))

        answer_about_keys(manifests, LACKS_KEYS)
        add()
        del manifests.describe
        assert restore(sim.cluster, sim.cluster.leader(), WITH_KEYS, as_backup=True).error is None
        add()
        answer_about_keys(manifests, LACKS_KEYS)
        with pytest.raises(ConfigError, match=f"cannot add '{server.id}'.*keys of Client.call_once"):
            add()
