"""Operations whose duration grows with the size of the state."""

import pytest

from pyraft.cli.main import main
from tests.support.http_clusters import running


@pytest.mark.slow
def test_long_timeout_of_the_cli_reaches_the_operation(tmp_path, monkeypatch):
    with running(tmp_path, size=1) as (server,):
        raft, timeouts = server.raft, []
        verify, change = raft.verify_state, raft.change_members
        monkeypatch.setattr(raft, "verify_state", lambda timeout: timeouts.append(timeout) or verify(timeout))
        monkeypatch.setattr(
            raft, "change_members", lambda *args, **more: timeouts.append(args[1]) or change(*args, **more)
        )
        options = ["--servers", server.clients, "--timeout", "24h"]

        assert main(["verify", *options]) == 1  # A single member has nothing to compare.
        assert main(["members", "set", *options, f"n1={raft.status().address}"]) == 0

    assert len(timeouts) >= 2
    assert min(timeouts) > 86_000
