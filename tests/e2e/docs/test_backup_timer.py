"""Verify the systemd units on the backup page, and run their commands."""

import os
import re
import shlex
import shutil
import subprocess
import sys

import pytest

from pyraft.snapshots.backup_file import check_backup
from pyraft.status import Divergence
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.http_clusters import running
from tests.support.project import PROJECT

PAGE = (PROJECT / "docs/operations/backup-and-restore.md").read_text(encoding="utf-8")
UNITS = {
    name: text.replace("/opt/pyraft/bin/pyraft", f"{shlex.quote(sys.executable)} -m pyraft")
    for name, text in re.findall(r"```ini\n# /etc/systemd/system/(\S+)\n(.*?)```", PAGE, re.DOTALL)
}


def run_service(directory, servers):
    """Run the commands as systemd runs a oneshot service, which ends at the first failure."""
    environment = {**os.environ, "PYTHONPATH": str(PROJECT), "PYRAFT_SERVERS": servers}
    for line in re.findall(r"^ExecStart=(.*)", UNITS["pyraft-backup.service"], re.MULTILINE):
        assert not re.search(r"[%$\\]", re.sub(r"%%|\$\$", "", line)), "systemd would expand this"
        command = shlex.split(line.replace("%%", "%").replace("$$", "$"))
        if subprocess.run(command, cwd=directory, env=environment).returncode:
            return False
    return True


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_units_pass_systemd_verification(tmp_path):
    files = [tmp_path / f"pyraft-backup.{kind}" for kind in ("service", "timer")]
    for file in files:
        file.write_text(UNITS[file.name])

    done = subprocess.run(["systemd-analyze", "verify", *files], capture_output=True, text=True)

    assert "pyraft" not in done.stderr  # The host's own units may have warnings.


@pytest.mark.parametrize("existing", [0, 20])
def test_only_a_successful_backup_deletes_old_ones(tmp_path, existing):
    directory = tmp_path / "backups"
    directory.mkdir()
    old = [f"daily-200001{day + 1:02}T000000Z.backup" for day in range(existing)]
    before = {*old, "before-upgrade.backup"}
    for name in before:
        (directory / name).touch()

    with running(tmp_path, 1) as (server,):
        server.raft.wait_for_leader(WAIT_TIMEOUT)
        assert not run_service(directory, "127.0.0.1:no-port")
        assert set(os.listdir(directory)) == before
        assert run_service(directory, server.clients)

    (new,) = set(os.listdir(directory)) - before
    check_backup(directory / new)
    assert sorted(os.listdir(directory)) == ["before-upgrade.backup", *old[-13:], new]


def test_a_diverged_backup_deletes_nothing(tmp_path):
    for day in range(20):
        (tmp_path / f"daily-200001{day + 1:02}T000000Z.backup").touch()
    with running(tmp_path, 1) as (server,):
        divergence = Divergence(kind="state", members=("n1",), has_majority=True, first_index=1, last_index=2)
        server.raft._node.context.divergences.report(divergence)
        assert not run_service(tmp_path, server.clients)
    assert len([*tmp_path.glob("daily-*")]) == 21
