"""Three machines go from plain text to a secret and to another secret."""

import os
import threading
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from pyraft import Client
from tests.e2e.faults.network import HOSTS, inside
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.machines import with_machines
from tests.support.project import PROJECT
from tests.support.serve_processes import Process, run_cli
from tests.support.tokens import line

MEMBERS = ",".join(f"{id}={host}:7000" for id, host in HOSTS.items())
URLS = ",".join(f"http://{host}:7100" for host in HOSTS.values())


class Machine(Process):
    def __init__(self, home, id):
        super().__init__(home, id, 7100, {}, PROJECT)
        self.id, self.clients = id, f"{HOSTS[id]}:7100"
        self.base = ["serve", str(home / id), "--id", id, "--members", MEMBERS, "--until-eof"]
        self.base += ["--tokens", str(home / "tokens")]
        self.command = [*self.base, "--clients", self.clients, "--no-tls"]

    def command_line(self):
        return [*inside(self.id), *super().command_line()]

    def restart(self, *options):
        self.process.terminate()
        assert self.process.wait(WAIT_TIMEOUT) == 0
        self.command = [*self.base, "--clients", self.clients, *options]
        self.start()

    def passes(self, check):
        with suppress(OSError), closing(HTTPConnection(self.clients, timeout=WAIT_TIMEOUT)) as connection:
            connection.request("GET", f"/v1/{check}")
            return connection.getresponse().status == 200


def roll(home):
    home, counted, is_over = Path(home), [0], threading.Event()
    (home / "tokens").write_text(line("ann", "admin"))
    machines = [Machine(home, id) for id in HOSTS]
    old, new = os.urandom(32).hex(), os.urandom(32).hex()

    def count():
        with Client(URLS, token="ann", timeout=WAIT_TIMEOUT, ttl=WAIT_TIMEOUT) as client:
            while not is_over.wait(0.05):
                counted.append(client.add("visits").result())

    def wait_for(machine, check):
        eventually(lambda: machine.passes(check), f"{machine.id} passes {check}", pause=0.1)
        seen = len(counted)
        eventually(lambda: len(counted) > seen + 1, "the client writes", pause=0.05)

    for machine in machines:
        machine.start()
    eventually(lambda: run_cli(["init", str(home / machines[0].id)], {})[0] == 0, "the founding", pause=0.2)
    writer = threading.Thread(target=count, daemon=True)
    writer.start()
    for machine in machines:
        wait_for(machine, "ready")
    for step, secrets in enumerate([old, f"{old}\n{new}", f"{new}\n{old}", new]):
        (home / "secret").write_text(secrets)
        for machine in machines:
            machine.restart("--secret-file", str(home / "secret"), "--clients", f"http://{machine.clients}")
            is_alone = step == 0 and machine is machines[0]
            wait_for(machine, "health" if is_alone else "ready")
    is_over.set()
    writer.join(WAIT_TIMEOUT)

    assert counted == list(range(len(counted)))
    for machine in machines:
        with Client(f"http://{machine.clients}", token="ann", follow=False, timeout=WAIT_TIMEOUT) as client:
            assert client.add("visits", 0).result() == counted[-1]
    variables = {"PYRAFT_SERVERS": URLS, "PYRAFT_TOKEN": "ann"}
    eventually(lambda: "3 of 3 members have equal states" in run_cli(["verify"], variables)[1], pause=0.2)


@pytest.mark.promise
@pytest.mark.timeout(300)
def test_no_write_is_lost_or_repeated(tmp_path):
    with_machines(roll, tmp_path)
