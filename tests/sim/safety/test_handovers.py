"""One thread hands a pipeline or a batch of commands to another, and neither is used twice or forgotten."""

from pyraft.core.replication.replicator import Replicator
from tests.support.simulated_restores import hold
from tests.support.write_scripts import WriteScript


def test_entries_are_sent_only_once_the_send_token_is_released(monkeypatch):
    def run_and_record(replicator):
        tokens[replicator._replication.peer.id] = replicator._token
        run(replicator)

    tokens, run = {}, Replicator.run
    monkeypatch.setattr(Replicator, "run", run_and_record)
    with WriteScript() as (script, n1, n2, _):
        script.write(n1, b"a")
        script.until(tokens[n2.id].try_acquire)

        script.write(n1, b"b")
        assert n2.raft.last_index == 3

        tokens[n2.id].release()
        script.until(lambda: n2.raft.last_index == 4, 1)


def test_shutdown_resolves_the_commands_of_the_current_batch_and_of_the_queued_ones(monkeypatch):
    def apply_slowly(log):
        n1.raft._runtime.sleep(1)
        return apply(log)

    with WriteScript() as (script, n1, *_):
        apply = n1.fsm.apply
        monkeypatch.setattr(n1.fsm, "apply", apply_slowly)
        hold(script, n1, "-fsm")
        current = script.write(n1, b"a", b"b", b"c")
        script.scheduler.unhold("-fsm")
        script.run(0.1)
        queued = script.write(n1, b"d")

        n1.raft.shutdown().result(30)

        assert current.done() and queued.done()
