"""A member that can change both its application and its release of pyraft between starts."""

import os

from pyraft.server import Server
from tests.support.clusters import STABLE_TIMEOUT, WAIT_TIMEOUT, config
from tests.support.project import PROJECT
from tests.support.serve_processes import Process


class Member:
    """A real server, because the simulator runs neither ``Server``, the CLI nor an earlier release.

    Attributes:
        code: The folder of the pyraft package to run in a subprocess, or None to run in this process.
    """

    def __init__(self, root, id, port, ports, code):
        self.root, self.id, self.code = root, id, code
        self.clients = f"127.0.0.1:{port}"
        self._port, self._ports = port, ports
        self._timeout = 0.3 if len(ports) > 1 else 0.05
        self.server = self._process = None

    @property
    def is_current(self):
        return self.code in (None, PROJECT)

    def start(self, module):
        if self.code:
            self._spawn(module)
            return
        addresses = {id: f"127.0.0.1:{port}" for id, port in self._ports.items()}
        self.server = Server(
            self.root / self.id,
            id=self.id,
            address=addresses[self.id],
            clients=self.clients,
            bootstrap=addresses,
            # An election would fail a verification or a restore. Clusters of subprocesses run neither.
            config=config(STABLE_TIMEOUT if len(addresses) > 1 else self._timeout),
            fsm=module.App(),
            hold_migrations=True,
        )
        self.server.start()

    def _spawn(self, module):
        path = f"{self.code}{os.pathsep}{self.root}"
        self._process = Process(self.root, self.id, self._port, self._ports, path)
        self._process.command += ["--fsm", f"{module.__name__}:App"]
        for name in "heartbeat", "election", "leader_lease":
            self._process.command += ["--set", f"{name}_timeout={self._timeout}"]
        if self.is_current:
            self._process.command.append("--hold-migrations")
        self._process.start()

    def stop(self, crash):
        """Stop the member. In this process, a crash only omits the handover and the last snapshot."""
        if self._process:
            if not crash:
                self._process.process.terminate()
                self._process.process.wait(WAIT_TIMEOUT)
            self._process.kill()
        if self.server:
            if crash:
                self.server.raft.shutdown().result(WAIT_TIMEOUT)
            self.server.stop()
        self.server = self._process = None
