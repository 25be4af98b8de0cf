"""The runbook's commands that save a log always resume the member, and keep only complete copies."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.project import PROJECT
from tests.support.reservations import blocks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the commands read /proc")

[SAVE] = blocks("../operations/undo-a-bad-write", "bash")
CONTAINER = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child", "--mount-proc"]
DATA = b"entry" * 100_000


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DIR", "the data")
    os.mkdir("the data")
    Path("the data/log").write_bytes(DATA)


def run(*command):
    options = {"capture_output": True, "text": True, "timeout": WAIT_TIMEOUT, "start_new_session": True}
    return subprocess.run(command, **options).stdout


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh"])
def test_a_failed_attempt_leaves_nothing_and_never_touches_a_good_copy(shell):
    def attempt(before=""):
        output = run(shell, "-c", f"PID={member.pid}\n{before}\n{SAVE}")
        status = Path(f"/proc/{member.pid}/status")
        eventually(lambda: "(stopped)" not in status.read_text(), f"the member runs after {before!r}")
        return output, sorted(os.listdir())

    if not shutil.which(shell):
        pytest.skip(f"needs {shell}")
    with subprocess.Popen(["sleep", "600"]) as member:
        try:
            for fault in "unset DIR", "unset PID", "ulimit -c 0; ulimit -f 9", "sleep() { kill -TERM 0; }":
                assert attempt(fault) == ("", ["the data"])
            assert attempt() == ("copied\n", ["saved", "the data"])
            Path("the data/log").write_bytes(b"compacted")
            assert "rename it" in attempt()[0]
            assert Path("saved/log").read_bytes() == DATA
        finally:
            member.kill()


def test_a_container_needs_an_init_process():
    if not shutil.which("unshare") or not run(*CONTAINER, "echo"):
        pytest.skip("needs user and process namespaces")
    assert run(*CONTAINER, "sh", "-c", f"PID=1\n{SAVE}") == "process 1 did not stop\n"
    assert run(*CONTAINER, "sh", "-c", f"sleep 600 & PID=$!\n{SAVE}") == "copied\n"


def test_the_deployment_examples_have_an_init_process():
    manifests = yaml.safe_load_all((PROJECT / "examples/deploy/statefulset.yaml").read_text())
    [pod] = [each["spec"]["template"]["spec"] for each in manifests if each["kind"] == "StatefulSet"]
    assert pod["shareProcessNamespace"] is True
    assert "docker run -d --init " in (PROJECT / "examples/deploy/README.md").read_text()
