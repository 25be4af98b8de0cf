"""The manual's procedure for moving a ``SqliteFSM`` with commands from ``Raft.open`` to ``Server``."""

from contextlib import ExitStack

from pyraft import Raft
from pyraft.server import Server
from pyraft.store import SqliteFSM, command, encode_call
from pyraft.store.versions import SQLITE_CALLS
from tests.support.clusters import WAIT_TIMEOUT, config, eventually, settle
from tests.support.ports import free_addresses


class Visits(SqliteFSM):
    schema = "CREATE TABLE visits (id INTEGER PRIMARY KEY)"

    @command
    def add(self) -> int:
        return self.db.execute("INSERT INTO visits DEFAULT VALUES").lastrowid


def test_a_move_with_paused_writes_keeps_the_database_and_warns_on_each_member(tmp_path, caplog):
    members = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    with ExitStack() as stack:

        def start(create, id, **options):
            member = create(
                tmp_path / id,
                id=id,
                address=members[id],
                bootstrap=members,
                fsm=Visits(),
                config=config(),
                **options,
            )
            return stack.enter_context(member)

        rafts = {id: start(Raft.open, id) for id in members}
        settle(rafts.values())
        assert rafts["n1"].apply(encode_call(Visits.add), WAIT_TIMEOUT, forward=True).result() == 1
        for raft in rafts.values():
            raft.read_index(WAIT_TIMEOUT).result()
            raft.snapshot().result(WAIT_TIMEOUT)
        for id, raft in rafts.items():
            raft.shutdown().result(WAIT_TIMEOUT)
            server = start(Server, id, clients="127.0.0.1:0")
            server.raft.read_index(WAIT_TIMEOUT).result()
        eventually(lambda: server.fsm.cluster_version >= SQLITE_CALLS, "the calls are enabled")

        assert server.client().call(Visits.add).result() == 2
        result = server.raft.verify_state().result()
        assert (len(result.digests), result.divergence) == (3, None)
    assert caplog.text.count("pause all writes") == 3
