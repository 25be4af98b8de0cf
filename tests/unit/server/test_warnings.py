"""Warnings about a member's Python, and about copies of a state that may be wrong."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from pyraft import Divergence
from tests.support.http_clusters import running
from tests.support.offline_commands import pyraft


@pytest.mark.parametrize(
    ("version", "count"), [((3, 11, 9), 0), ((3, 12, 0), 1), ((3, 12, 6), 1), ((3, 12, 7), 0)]
)
def test_a_server_warns_once_on_a_python_that_never_frees_key_names(
    tmp_path, monkeypatch, caplog, version, count
):
    monkeypatch.setattr("pyraft.server.server.sys", SimpleNamespace(version_info=(*version, "final", 0)))
    with running(tmp_path, 1):
        assert caplog.text.count("Use Python 3.12.7 or later") == count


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
