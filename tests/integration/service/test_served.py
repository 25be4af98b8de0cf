"""A ``Service`` in a cluster: the version that it begins with, and the results that its callers receive."""

from decimal import Decimal

import pytest

from pyraft import CommandFailedError, Raft, dispatch
from pyraft.client import Client
from pyraft.server import serve_operators
from tests.support.banks import SecondBank
from tests.support.clusters import WAIT_TIMEOUT, Cluster, config, eventually
from tests.support.http_clusters import any_follower, running
from tests.support.ports import free_addresses
from tests.support.serve_processes import pyraft
from tests.support.services import Pair, Row, Shelf, Status

pytestmark = pytest.mark.quick


class SecondShelf(Shelf, version=2): ...


def test_a_client_and_a_follower_receive_typed_results(tmp_path):
    values = [
        None,
        b"x",
        {"a": [1]},
        2**70,
        "\ud800",
        (1, 2),
        Status.PAID,
        {Row(1): Pair(Decimal("1.0"), ())},
    ]
    with running(tmp_path, 2, each=lambda id: {"fsm": Shelf()}) as servers:
        follower = any_follower(servers)
        with Client([follower.clients]) as client:
            for number, value in enumerate(values):
                command = dispatch.encode(f"k{number}", Shelf.put, "a", value)
                results = client.apply(command), follower.raft.apply(command, WAIT_TIMEOUT, forward=True)

                assert {repr(each.result(WAIT_TIMEOUT)) for each in results} == {repr(value)}
            with pytest.raises(CommandFailedError, match=r"pass the result of dispatch\.encode"):
                client.apply(bytes(command)).result(WAIT_TIMEOUT)
        assert not follower.raft.status().divergences


@pytest.mark.parametrize(
    ("cls", "version", "line"),
    [
        (SecondBank, 2, "the state has class version 2\n"),
        (SecondShelf, 2, "the state has class version 2\n"),
        (Shelf, 1, ""),
    ],
)
def test_init_gives_a_new_cluster_the_version_of_its_code(tmp_path, cls, version, line):
    (address,) = free_addresses(1)
    settings = config(0.1, allow_new_cluster=False)
    with (
        Raft.open(
            tmp_path, id="n1", fsm=cls(), address=address, bootstrap={"n1": address}, config=settings
        ) as raft,
        serve_operators(raft),
    ):
        eventually(lambda: "very first start" in "".join(raft.status().problems))

        assert pyraft("init", tmp_path) == "done: the cluster is founded\n" + line
        assert raft.read(lambda fsm: vars(fsm).get("version"), WAIT_TIMEOUT).result() == version


def test_a_migration_keeps_an_unused_cluster_at_its_version_during_a_rollout(tmp_path):
    classes = [Shelf, Shelf, Shelf, SecondShelf]
    with Cluster(root=tmp_path, fsm=lambda: classes.pop(0)()).start() as cluster:
        assert cluster.settle().raft.migrate(timeout=WAIT_TIMEOUT).result() == 1
        cluster.stop("n3")
        cluster.start("n3")
        cluster.settle().raft.apply(dispatch.encode("k", SecondShelf.put, "a", 1), WAIT_TIMEOUT).result()

        for member in cluster.members.values():
            assert member.raft.read(lambda fsm: (fsm.version, fsm.values), WAIT_TIMEOUT).result() == (
                1,
                {"a": 1},
            )
