"""What a leader has decided for one transfer does not apply to the next one."""

from pyraft.core.state.events import TransferRequested
from pyraft.futures import RaftFuture
from pyraft.messages import TimeoutNowRequest
from tests.support.write_scripts import WriteScript, entries_from, is_leading


def test_transfer_after_a_failed_forced_one_waits_for_its_target():
    with WriteScript() as (script, n1, n2, _):
        node = n1.raft._node.context
        lost = script.intercept("lose request", lambda request: isinstance(request, TimeoutNowRequest))
        node.inbox.put(TransferRequested(RaftFuture(node.runtime), n2.id, None, True))
        script.run(0.1)
        script.release(lost)
        slow = script.intercept("hold request", entries_from(3), dst=n2)
        script.write(n1, b"a")

        n1.raft.leadership_transfer(n2.id)
        script.run(0.2)
        script.release(slow)
        script.run(1)

        assert is_leading(n2), [server.raft.state.name for server in script.servers.values()]
