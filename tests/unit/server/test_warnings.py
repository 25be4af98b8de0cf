"""Warnings about a member's Python, and about copies of a state that may be wrong."""

from dataclasses import replace

from pyraft import Divergence
from tests.support.http_clusters import running
from tests.support.offline_commands import pyraft


def test_a_backup_or_export_of_a_diverged_member_warns_only_on_standard_error(tmp_path, monkeypatch, capsys):
    with running(tmp_path, 1) as (server,):
        pyraft(capsys, "put", "a", "b", "--servers", server.clients)
        status = server.raft.status
        for changes, is_wrong in [
            ({}, False),
            ({"divergences": (Divergence("results", ("n2",), True, 3, 3),)}, False),
            ({"divergences": (Divergence("state", ("n1", "n2"), False, 3, 3),)}, True),
            ({"changed_replay": (3, 3)}, True),
        ]:
            monkeypatch.setattr(server.raft, "status", lambda changes=changes: replace(status(), **changes))
            backup = pyraft(capsys, "backup", tmp_path / "backup", "--servers", server.clients)
            assert backup.out.endswith("; verified and synced to disk\n")
            for output in backup, pyraft(capsys, "export", "--servers", server.clients):
                assert ("warning: this copy comes from 'n1', which has diverged" in output.err) == is_wrong
