"""The control plane in examples/shards, which docs/how-to/handle-leadership.md teaches."""

import os
import runpy
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing
from textwrap import indent

import httpx2
import pytest

from tests.support.clusters import eventually
from tests.support.project import PROJECT
from tests.support.reservations import NAMES, Service, blocks

SHARDS = PROJECT / "examples" / "shards"


def test_the_page_shows_the_example():
    page = blocks("../how-to/handle-leadership", "python")
    routes, fleet = (code for code in page if "Fleet" in code or "history_replaced" in code)
    assert indent(routes, "    ") in (SHARDS / "routes.py").read_text()
    assert indent(fleet, "    ") in (SHARDS / "fleet.py").read_text()


@pytest.mark.promise
def test_its_own_tests_pass(tmp_path):
    shutil.copytree(SHARDS, tmp_path, dirs_exist_ok=True)
    env = os.environ | {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    subprocess.run([sys.executable, "-m", "pytest"], cwd=tmp_path, env=env, check=True)


@pytest.mark.nightly
def test_epochs_rise_after_every_disk_is_lost(tmp_path):
    def join(name, capacity):
        worker = runpy.run_path(str(SHARDS / "worker.py"))["Worker"](name, capacity, members)
        eventually(worker.heartbeat, f"{name} has a lease", pause=0.05)
        return worker

    def found(options=""):
        service.start(*NAMES, ready="/openapi.json")
        for name in NAMES[:1] if options else NAMES:  # Only a backup founds the cluster from one voter.
            service.run(f"pyraft init data/{name} {options}")

    with closing(Service(tmp_path / "service", example=SHARDS).secure()) as service, ExitStack() as stack:
        code = service.home / "service.py"  # The members behave as they do beyond loopback.
        code.write_text(code.read_text().replace("Config(tr", "Config(allow_new_cluster=False, tr"))
        options = {"verify": service.tls, "headers": service.headers, "trust_env": False}
        urls = [f"https://localhost:{port}" for port in service.ports.values()]
        members = [stack.enter_context(httpx2.Client(base_url=url, **options)) for url in urls]
        found()
        first = join("first", 8)
        service.run("pyraft backup data/n1 old.backup")
        lost = join("second", 8).lease[1] | first.lease[1]

        service.close()
        shutil.rmtree(service.home / "data")
        found("--from old.backup")
        eventually(first.heartbeat, "the first worker keeps its lease", pause=0.05)
        epochs = join("second", 8).lease[1] | first.lease[1]

        assert epochs.keys() == lost.keys() and min(epochs.values()) > max(lost.values())
