"""The results that release 0.9 has recorded are still compared. A new scheme number would only end the comparison."""

import json
import tarfile
from pathlib import Path

import pytest

from pyraft import ReplicaDivergedError
from pyraft.server import Server
from tests.released.make_versioned_data import KINDS, Budget, member
from tests.support.clusters import WAIT_TIMEOUT, config
from tests.support.offline_commands import pyraft
from tests.support.ports import free_ports
from tests.support.releases import code_of
from tests.support.serve_processes import Process


class OtherResult(Budget):
    limit = 50


class OtherException(Budget):
    def apply(self, log):
        if not log.data.isdigit():
            raise KeyError(log.data)
        return super().apply(log)


class Second(Budget):
    code_version = 2


@pytest.fixture(params=KINDS)
def directory(request, tmp_path):
    with tarfile.open(Path(__file__).parent / "data/versioned/8dc98df5.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", lambda member, path: member)
        archive.extractall(tmp_path)  # noqa: S202  (our own)
    return tmp_path / request.param


def test_the_same_code_starts_with_every_outcome_compared(directory, capsys):
    report = pyraft(capsys, "check", directory, "--fsm", f"{__name__}:Budget", "--json").out
    assert json.loads(report)["compared_commands"] == 5
    with member(directory.name, directory, fsm := Budget()):
        assert fsm.spent == 88


@pytest.mark.parametrize("careless", [OtherResult, OtherException])
def test_a_careless_change_is_refused(directory, careless, capsys):
    pyraft(
        capsys, "check", directory, "--fsm", f"{__name__}:{careless.__name__}", "--min-compared", 9, code=5
    )
    with pytest.raises(ReplicaDivergedError), member(directory.name, directory, careless()):
        pass


@pytest.mark.slow
def test_a_member_of_the_release_reports_its_code_version(tmp_path, monkeypatch):
    source = (Path(__file__).parent / "make_versioned_data.py").read_text()
    (tmp_path / "second.py").write_text(f"{source}\nBudget.code_version = 2\n")
    monkeypatch.chdir(tmp_path)
    first, second, clients = free_ports(3)
    members = {"n1": f"127.0.0.1:{first}", "n2": f"127.0.0.1:{second}"}
    old = Process(tmp_path, "n2", clients, {"n1": first, "n2": second}, code_of("8dc98df5"))
    old.command += ["--fsm", "second:Budget"]
    old.start()
    try:
        options = {
            "address": members["n1"],
            "clients": "127.0.0.1:0",
            "bootstrap": members,
            "config": config(),
        }
        with Server(tmp_path / "n1", id="n1", fsm=Second(), **options) as server:
            server.raft.read_index(WAIT_TIMEOUT).result()
            assert server.raft.common_version(WAIT_TIMEOUT).result() == 2
    finally:
        old.kill()
