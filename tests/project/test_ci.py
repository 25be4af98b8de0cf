"""``.ci/run`` runs every stage and fails with any of its commands, which a recording script replaces here."""

import os
import re
import shutil
import subprocess

import pytest
import yaml

from pyraft.testing.scenario import WORKLOADS
from tests.support.project import PROJECT

RECORDER = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>calls
case $call in
$FAILING) echo '1 failed in 0.1s'; exit 1 ;;
git*) echo false ;;
python*version_info*) echo 3.98 ;;
python*sqlite_version*) echo 'Python 3.98.1: ' ;;
'make env VENV='*) mkdir -p "${2#VENV=}/bin" && ln -s "$0" "${2#VENV=}/bin/python" ;;
'make test'*) echo '1 passed in 0.1s' ;;
'make simulate-each'*) printf 'seeds passed: %s\\n' '5 short core' '2 long service' ;;
esac
"""
PROGRAMS = (
    "cc",
    "chromium",
    "git",
    "haproxy",
    "ip",
    "make",
    "micromamba",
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
    classifiers = [f"    Programming Language :: Python :: 3.{minor}\n" for minor in (98, 99, 100)]
    (tmp_path / "setup.cfg").write_text("".join(classifiers))
    folder = tmp_path / ".venv/bin"
    folder.mkdir(parents=True)
    for name in PROGRAMS:
        (folder / name).write_text(RECORDER)
        (folder / name).chmod(0o755)
    # At idle priority, the simulator's stage would starve on a busy machine.
    (folder / "chrt").write_text('#!/bin/sh\nshift 2\nexec "$@"\n')
    (folder / "chrt").chmod(0o755)
    return tmp_path


def test_the_hosted_workflow_has_every_stage_and_starts_with_the_oldest_python():
    job = yaml.safe_load((PROJECT / ".github/workflows/ci.yml").read_text())["jobs"]["test"]
    [python] = [step["with"]["python-version"] for step in job["steps"] if "setup-python" in str(step)]
    stages = run(PROJECT, "--full", "--list").stdout.split()

    assert job["strategy"]["matrix"]["stage"] == stages
    assert next(stage for stage in stages if stage.startswith("quick-")) == f"quick-{python}"


def test_an_unknown_stage_lists_the_names_and_runs_nothing(project):
    done = run(project, "check", "quick")

    assert done.returncode == 2
    assert "unknown stage 'quick'; use any of: check quick-3.98 slow" in done.stderr
    assert not (project / "calls").exists()


def test_a_whole_run_times_each_stage_and_does_the_work_of_the_single_stages(project):
    def targets():
        calls = (project / "calls").read_text()
        (project / "calls").unlink()
        return re.findall(r"^make (?:-j 2 )?(?!env|demo)(\w\S+)", calls, re.MULTILINE)

    stages = run(project, "--list").stdout.split()
    done = run(project)
    whole = targets()

    assert done.returncode == 0
    assert re.findall(r"^(\S+) +\d+ s  ", done.stdout, re.MULTILINE) == stages
    assert done.stdout.endswith("CPUs\n1 passed in 0.1s\n")
    assert re.search(r"^slow .* Python 3\.98\.1: 1 passed", done.stdout, re.MULTILINE)
    assert re.search(r"^simulator .* seeds passed: 5 short core, 2 long service$", done.stdout, re.MULTILINE)
    assert len(whole) == len(stages) + 1  # The slow stage uses two interpreters.
    assert [stage for stage in stages if run(project, stage).returncode] == []
    assert sorted(targets()) == sorted(whole)


@pytest.mark.parametrize("is_full", [False, True])
def test_only_a_full_run_has_every_combination(project, is_full):
    assert run(project, *["--full"] * is_full).returncode == 0
    calls = (project / "calls").read_text()

    quick = re.findall(r"^make test VENV=\S*venv(\S*) ARGS=-rfEs$", calls, re.MULTILINE)
    assert quick == (["", "-3.99", "-3.100"] if is_full else ["", "-3.100"])
    assert ("python=3.99" in calls) == is_full
    assert ("not version_dependent" in calls) == ("make test-newest ARGS" in calls) != is_full
    assert bool(re.search(r"^make test-slow VENV=\S*venv-3.100 ", calls, re.MULTILINE)) != is_full
    assert ("make simulate-each simulate " in calls) == is_full
    assert ".ci/run --full " in (PROJECT / ".github/workflows/ci.yml").read_text()


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize(
    ("failing", "stage"),
    [
        ("make env PYTHON=*", "check"),
        ("make * check", "check"),
        ("make test *", "quick-3.98"),
        ("python * kubernetes-validate", "slow"),
        ("python * uwsgi", "slow"),
        ("make test-slow *", "slow"),
        ("make test-newest ARGS*", "slow"),
        ("make simulate*", "simulator"),
        ("make power-loss *", "power-loss"),
        ("make test-lowest *", "lowest"),
        ("micromamba *=3.100", "slow"),
        ("make env *venv-3.100 *", "slow"),
        ("make test *venv-3.100 *", "quick-3.100"),
        ("make test-newest *venv-3.100 *", "newest"),
        ("make integrations *", "adapters"),
    ],
)
def test_a_failed_command_fails_the_run(project, failing, stage, is_alone):
    done = run(project, *([stage] if is_alone else []), failing=failing)

    assert done.returncode == 1
    assert re.search(rf"^{stage} +\d+ s  FAILED.*\nFAILED after", done.stdout, re.MULTILINE)
    if failing.startswith("make test"):
        assert done.stdout.endswith("CPUs\n1 failed in 0.1s\n")


@pytest.mark.parametrize("failing", ["", "python * --workload service *"])
def test_every_workload_completes_its_seeds_without_a_time_limit(project, failing):
    command = ["make", "-f", PROJECT / "Makefile", "-o", ".venv/.installed", "simulate-each"]
    variables = {"PATH": os.environ["PATH"], "FAILING": failing}
    done = subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True)
    calls = (project / "calls").read_text()

    passed = re.findall(r"seeds passed: (\d+) (\w+) (\S+)", done.stdout)
    assert (done.returncode != 0) == bool(failing) and "--budget" not in calls
    assert {workload for *_, workload in passed} == ({"core"} if failing else {*WORKLOADS})
    for count, length, workload in passed:
        assert re.search(f"--workload {workload} --seeds 0:{count} .* --long {int(length == 'long')} ", calls)
