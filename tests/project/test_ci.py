"""``.ci/run`` runs every stage and fails with any of its commands, which a recording script replaces here."""

import os
import re
import shutil
import subprocess

import pytest
import yaml

from tests.fuzz.workloads import WORKLOADS
from tests.support.project import PROJECT

RECORDER = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>calls
case $call in
$FAILING) echo '1 failed in 0.1s'; exit 1 ;;
git*) echo false ;;
'make test'*) echo '1 passed in 0.1s' ;;
esac
"""
PROGRAMS = (
    "cc",
    "chromium",
    "git",
    "haproxy",
    "ip",
    "javac",
    "make",
    "go",
    "nginx",
    "promtool",
    "python",
    "zsh",
    "sqlite3",
)


def run(project, *arguments, failing=""):
    added = {"PATH": f"{project}/.venv/bin:{os.environ['PATH']}", "FAILING": failing}
    command = ["bash", project / ".ci/run", *arguments]
    return subprocess.run(command, env=os.environ | added, capture_output=True, text=True)


@pytest.fixture
def project(tmp_path):
    shutil.copytree(PROJECT / ".ci", tmp_path / ".ci")
    folder = tmp_path / ".venv/bin"
    folder.mkdir(parents=True)
    for name in PROGRAMS:
        (folder / name).write_text(RECORDER)
        (folder / name).chmod(0o755)
    return tmp_path


def test_the_hosted_workflow_has_every_stage():
    workflow = yaml.load((PROJECT / ".github/workflows/ci.yml").read_text(), yaml.BaseLoader)  # noqa: S506

    assert workflow["jobs"]["test"]["strategy"]["matrix"]["stage"] == run(PROJECT, "--list").stdout.split()
    assert "schedule" in workflow["on"]


def test_an_unknown_stage_lists_the_names_and_runs_nothing(project):
    done = run(project, "check", "fast")

    assert done.returncode == 2
    assert "unknown stage 'fast'; use any of: check quick slow" in done.stderr
    assert not (project / "calls").exists()


def test_a_whole_run_times_each_stage_and_does_the_work_of_the_single_stages(project):
    def targets():
        calls = (project / "calls").read_text()
        (project / "calls").unlink()
        return re.findall(r"^make (?:-j 2 )?(?!env|demo)(\w\S+)", calls, re.MULTILINE)

    *stages, nightly = run(project, "--list").stdout.split()
    done = run(project)
    whole = targets()

    assert done.returncode == 0
    assert re.findall(r"^(\S+) +\d+ s  ", done.stdout, re.MULTILINE) == stages
    assert len(whole) == len([*stages, "test-sqlite"])
    assert [stage for stage in stages if run(project, stage).returncode] == []
    assert sorted(targets()) == sorted(whole)
    assert run(project, nightly).stdout.endswith("\n1 passed in 0.1s\n")
    assert targets() == ["simulate-each", "test-sqlite", "test-nightly", "mutants"]


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize(
    ("failing", "stage"),
    [
        ("make demo", "check"),
        ("make * check", "check"),
        ("make test *", "quick"),
        ("python * pyuwsgi", "slow"),
        ("make test-slow *", "slow"),
        ("make test-sqlite *test_purging.py", "slow"),
        ("make power-loss *", "power-loss"),
        ("make integrations *", "adapters"),
    ],
)
def test_a_failed_command_fails_the_run(project, failing, stage, is_alone):
    done = run(project, *([stage] if is_alone else []), failing=failing)

    assert done.returncode == 1
    assert re.search(rf"^{stage} +\d+ s  FAILED.*\nFAILED after", done.stdout, re.MULTILINE)


@pytest.mark.parametrize(
    "failing",
    ["python * pyuwsgi", "make simulate-each*", "make test-sqlite *", "make test-nightly *", "make mutants"],
)
def test_a_failed_command_fails_the_nightly_stage(project, failing):
    assert run(project, "nightly", failing=failing).returncode == 1


@pytest.mark.parametrize("failing", ["", "python * --workload service *"])
@pytest.mark.parametrize("target", ["simulate-some", "simulate-each"])
def test_every_workload_completes_its_seeds_without_a_time_limit(project, failing, target):
    command = ["make", "-f", PROJECT / "Makefile", "-o", ".venv/.installed", target]
    variables = {"PATH": os.environ["PATH"], "FAILING": failing}
    done = subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True)
    calls = (project / "calls").read_text()

    passed = re.findall(r"seeds passed: (\d+) (\w+) (\S+)", done.stdout)
    assert (done.returncode != 0) == bool(failing) and "--budget" not in calls
    assert {workload for *_, workload in passed} == ({"core"} if failing else {*WORKLOADS})
    for count, length, workload in passed:
        assert re.search(f"--workload {workload} --seeds 0:{count} .* --long {int(length == 'long')} ", calls)
