"""The previous release's tutorial service runs unchanged. make_reservations.py has copied it, and written its data."""

import json
import shutil
import subprocess
import sys
import tarfile
from contextlib import closing

import pytest

from tests.released.make_reservations import DATA, FIRST_DATA, PROGRAM
from tests.support.project import PROJECT, environment
from tests.support.releases import PREVIOUS, code_of
from tests.support.reservations import NAMES, Service, clients

pytestmark = pytest.mark.promise

HOLD = "/seats/a1/hold?owner=ann&seconds=3600"


def files(folder):
    found = (path for path in folder.rglob("*") if path.is_file() and "__pycache__" not in path.parts)
    return {path.relative_to(folder): path.read_bytes() for path in found}


def test_the_copy_is_that_of_the_previous_release():
    assert files(PROGRAM) == files(code_of(PREVIOUS, "examples/reservations") / "examples/reservations")


@pytest.mark.parametrize("folder", [".", "release2"])
def test_its_own_tests_pass_with_its_recordings(tmp_path, folder):
    shutil.copytree(PROGRAM, tmp_path, dirs_exist_ok=True)
    variables = environment(PYTHONPATH=str(PROJECT), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", CI="true")

    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path / folder, env=variables, check=True)


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("archive", sorted({*DATA.iterdir()} - {FIRST_DATA}), ids=lambda path: path.name)
def test_its_data_has_every_sale_and_retry_key(tmp_path, archive, source):
    with closing(Service(tmp_path / "service", ["n1"], PROGRAM)) as service:
        with tarfile.open(archive) as tar:
            tar.extractall(service.home)  # noqa: S202  (our own)
        requests = json.loads((service.home / "released.json").read_text())[source]
        if source == "backup":
            shutil.rmtree(service.home / "data")
        service.start("n1")
        if source == "backup":
            service.run("pyraft restore data/n1 backup --yes")

        assert {
            key: [path, [*service.send("n1", path, key)]] for key, (path, _) in requests.items()
        } == requests
        assert [*service.send("n1", "/seats/in-snapshot")] == requests["in-snapshot 1"][1]
        assert service.send("n1", "/seats/in-log")[1]["state"] == ("free" if source == "backup" else "sold")
        assert service.send("n1", HOLD, "new")[0] == 200


def test_its_members_roll_to_this_pyraft_and_back_under_writes(tmp_path, capfd):
    def deploy(pyraft, *names):
        service.env["PYTHONPATH"] = str(pyraft)
        service.deploy(PROGRAM, *names)

    with closing(Service(tmp_path / "service", example=PROGRAM)) as service:
        service.env["PYRAFT_SERVERS"] = "data/n1"  # Without a secret, the service's port has no operators.
        deploy(previous := code_of(PREVIOUS))
        service.start(*NAMES)
        held = service.send("n1", HOLD, "k1")
        service.send("n1", "/seats/a2/hold?owner=ann&seconds=1", "k2")
        assert service.send("n1", "/seats/a2?seen=held") == (200, {"state": "free"})
        with clients(service):
            for pyraft in PROJECT, previous:
                service.run("pyraft backup backup")  # This also takes a snapshot on n1.
                deploy(pyraft, "n1", "n2")
                assert [service.send(name, HOLD, "k1") for name in NAMES] == [held] * 3
                service.check_healthy()
                deploy(pyraft, "n3")
    assert "diverged" not in capfd.readouterr().err
