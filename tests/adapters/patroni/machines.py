"""Run Patroni and PostgreSQL as if on separate machines, and observe which databases accept writes."""

import hashlib
import itertools
import os
import pwd
import secrets
import shutil
import signal
import site
import socket
import stat
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import patroni
import psutil
import psycopg2
import pytest
import yaml

import pyraft
from tests.support.certificates import make_tls
from tests.support.clusters import eventually
from tests.support.ports import free_addresses

NAMES = ("db1", "db2", "db3")
TIMEOUT = 180
"""Seconds that each step may take. A failover needs the TTL of 20 seconds, and the machine may be busy."""
HOW_TO_GET_POSTGRES = (
    "install PostgreSQL (`apt-get install postgresql`, or `micromamba create -p DIR -c conda-forge postgresql`) "
    "and, unless initdb is on PATH or in /usr/lib/postgresql, set POSTGRES_BIN to its directory"
)


def find_postgres() -> Path:
    """Return the directory of PostgreSQL's server programs, or skip the test."""
    if named := os.environ.get("POSTGRES_BIN"):
        assert Path(named, "initdb").is_file(), f"POSTGRES_BIN has no initdb: {HOW_TO_GET_POSTGRES}"
        return Path(named).resolve()
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        pytest.skip(HOW_TO_GET_POSTGRES)
    return Path(initdb).resolve().parent


def is_public(path: Path) -> bool:
    return all(part.stat().st_mode & stat.S_IXOTH for part in (path.resolve(), *path.resolve().parents))


class Sandbox:
    """A directory with private copies of Patroni and pyraft, and the user that runs them.

    PostgreSQL does not run as root, so root uses the user ``nobody``, and gives it copies of the interpreter
    and the packages if they are in a private directory such as /root.
    """

    def __init__(self, home: Path):
        self.home = home
        self.user = pwd.getpwnam("nobody") if os.geteuid() == 0 else None
        self.python = Path(sys.executable)
        self.environment = {"PATH": os.defpath, "HOME": str(home), "LC_ALL": "C", "PYTHONUTF8": "1"}
        for package in (patroni, pyraft):
            source, ignore = Path(package.__file__).parent, shutil.ignore_patterns("__pycache__")
            shutil.copytree(source, home / "lib" / package.__name__, ignore=ignore)
        (home / "lib/patroni/dcs/pyraft.py").unlink(missing_ok=True)
        sites = dict.fromkeys([Path(patroni.__file__).parents[1], *map(Path, site.getsitepackages())])
        paths = [home / "lib", *(self._readable(path) for path in sites if path.is_dir())]
        self.environment["PYTHONPATH"] = os.pathsep.join(map(str, paths))
        if self.user is not None:
            prefix = Path(sys.base_prefix).resolve()
            copy = self._readable(prefix, "site-packages", "test", "include", "share", "pkgs", "envs", "*.a")
            self.python = self.python.resolve()
            if copy != prefix or not is_public(self.python):
                self.python = copy / "bin" / "python{}.{}".format(*sys.version_info)
            if copy != prefix:
                self.environment["LD_LIBRARY_PATH"] = str(copy / "lib")

    def _readable(self, path: Path, *ignored: str) -> Path:
        if self.user is None or is_public(path):
            return path
        copy = Path(tempfile.mkdtemp(dir=self.home), path.name)
        return shutil.copytree(path, copy, symlinks=True, ignore=shutil.ignore_patterns(*ignored))

    def hand_over(self) -> None:
        """Make the user the owner of all files that have been created so far."""
        if self.user is not None:
            for path in (self.home, *self.home.rglob("*")):
                os.lchown(path, self.user.pw_uid, self.user.pw_gid)

    def spawn(self, *arguments, **options) -> subprocess.Popen:
        if self.user is not None:
            options |= {"user": self.user.pw_uid, "group": self.user.pw_gid, "extra_groups": []}
        return subprocess.Popen(
            [self.python, *arguments],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            **options,
        )

    def run(self, *arguments) -> tuple[int, str]:
        """Run Python with ``arguments``, and return its exit code and output."""
        with self.spawn(*arguments, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                output = process.communicate(timeout=TIMEOUT)[0]
            finally:
                process.kill()
        return process.returncode, output


@contextmanager
def sandbox():
    parent = Path(tempfile.gettempdir())  # pytest's own directories are private.
    with tempfile.TemporaryDirectory(prefix="patroni-", dir=parent if is_public(parent) else "/tmp") as home:
        yield Sandbox(Path(home))


class Link:
    """The network between one Patroni and the members' client ports. While it is down, it delays all data."""

    def __init__(self):
        self.is_up = threading.Event()
        self.is_up.set()
        self._listeners: list[socket.socket] = []

    def route_to(self, target: str) -> str:
        """Return a new address whose connections are relayed to ``target``."""
        listener = socket.create_server(("127.0.0.1", 0))
        self._listeners.append(listener)
        threading.Thread(target=self._accept, args=(listener, target), daemon=True).start()
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def close(self) -> None:
        self.is_up.set()
        for listener in self._listeners:
            with listener, suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)  # Interrupts accept().

    def _accept(self, listener: socket.socket, target: str) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._relay, args=(listener.accept()[0], target), daemon=True).start()

    def _relay(self, client: socket.socket, target: str) -> None:
        host, port = target.split(":")
        with client, suppress(OSError), socket.create_connection((host, int(port))) as server:
            responses = threading.Thread(target=self._copy, args=(server, client), daemon=True)
            responses.start()
            self._copy(client, server)
            responses.join()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                self.is_up.wait()
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class Machine:
    """A Patroni with a pyraft member in its process, and the PostgreSQL that it manages."""

    def __init__(self, box: Sandbox, name: str, secret: str):
        self.box, self.name, self.secret = box, name, secret
        self.home = box.home / name
        self.config, self.log = self.home / "patroni.yml", box.home / f"{name}.log"
        self.postgres, self.api, self.address, self.clients = free_addresses(4)
        self.link = Link()
        self.patroni: subprocess.Popen | None = None

    def configure(self, machines: list[Machine], postgres: Path) -> None:
        shared = self.box.home
        rules = [f"host {database} all 127.0.0.1/32 md5" for database in ("all", "replication")]
        parameters = {
            "shared_buffers": "16MB",
            "dynamic_shared_memory_type": "mmap",
            "wal_keep_size": "256MB",
        }
        settings = {
            "scope": "demo",
            "name": self.name,
            "pyraft": {
                "hosts": [self.link.route_to(machine.clients) for machine in machines],
                "follow": False,  # Discovery would find a way around the link.
                "data_dir": str(self.home / "pyraft"),
                "listen": self.clients,
                "members": {machine.name: machine.address for machine in machines},
                "tokens": str(shared / "tokens"),
                "token": self.secret,
                "ca": str(shared / "ca.pem"),
                "certificate": str(shared / "cert.pem"),
                "key": str(shared / "key.pem"),
            },
            "watchdog": {"mode": "off"},
            "restapi": {"listen": self.api, "connect_address": self.api},
            "bootstrap": {
                "initdb": ["data-checksums", "no-sync"],
                "dcs": {
                    "ttl": 20,
                    "loop_wait": 2,
                    "retry_timeout": 5,
                    "synchronous_mode": True,
                    "synchronous_mode_strict": True,
                    "postgresql": {"use_pg_rewind": True, "pg_hba": rules, "parameters": parameters},
                },
            },
            "postgresql": {
                "listen": self.postgres,
                "connect_address": self.postgres,
                "bin_dir": str(postgres),
                "data_dir": str(self.home / "postgres"),
                "pgpass": str(self.home / "pgpass"),
                "parameters": {"unix_socket_directories": ""},
                "basebackup": {"checkpoint": "fast"},
                "authentication": {
                    "superuser": {"username": "postgres", "password": self.secret},
                    "replication": {"username": "replicator", "password": self.secret},
                },
            },
        }
        self.home.mkdir()
        self.config.write_text(yaml.safe_dump(settings))

    def start(self) -> None:
        with self.log.open("a") as log:
            self.patroni = self.box.spawn("-m", "patroni", self.config, stdout=log, stderr=log)

    def kill(self, postgres_signal: int = signal.SIGKILL) -> None:
        """End all of this machine's processes. With SIGQUIT, PostgreSQL still frees its shared memory."""
        if self.patroni is not None and self.patroni.poll() is None:
            self.patroni.send_signal(signal.SIGSTOP)  # It must not start or stop anything in the meantime.
        # PostgreSQL is detached from Patroni, but its command line has this machine's unique directory.
        roots = [
            process
            for process in psutil.process_iter(["cmdline"])
            if any(f"{self.home}/" in word for word in process.info["cmdline"] or ())
        ]
        processes = {*roots}
        for root in roots:
            with suppress(psutil.NoSuchProcess):
                processes.update(root.children(recursive=True))
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(postgres_signal if process.name() == "postgres" else signal.SIGKILL)
        wait_for(lambda: not any(map(is_alive, processes)), f"the processes of {self.name} exit")
        if self.patroni is not None:
            self.patroni.wait(TIMEOUT)

    def connect(self):
        host, port = self.postgres.split(":")
        connection = psycopg2.connect(
            host=host, port=port, user="postgres", password=self.secret, connect_timeout=5
        )
        connection.autocommit = True
        return closing(connection)

    def query(self, statement: str) -> list[tuple] | None:
        """Return the rows of ``statement``, or None if the database is down or rejects it."""
        with suppress(psycopg2.Error), self.connect() as connection, connection.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchall() if cursor.description else []
        return None


def is_alive(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


def wait_for(condition, what: str):
    """Like ``eventually``, but poll slowly, because most conditions connect to a database."""
    started = time.monotonic()
    result = eventually(condition, what, TIMEOUT, pause=0.25)
    print(f"{time.monotonic() - started:5.1f} s  {what}")
    return result


@contextmanager
def three_machines():
    """Install the DCS, and yield three running machines that use TLS and a token."""
    postgres = find_postgres()
    assert os.geteuid() or is_public(postgres), (
        f"the user nobody cannot read {postgres}: {HOW_TO_GET_POSTGRES}"
    )
    with sandbox() as box:
        secret = secrets.token_hex(16)
        make_tls(box.home, "patroni")
        (box.home / "tokens").write_text(f"patroni admin {hashlib.sha256(secret.encode()).hexdigest()}\n")
        machines = [Machine(box, name, secret) for name in NAMES]
        for machine in machines:
            machine.configure(machines, postgres)
        box.hand_over()
        code, output = box.run("-m", "pyraft.integrations.patroni", "install")
        assert code == 0, output
        try:
            for machine in machines:
                machine.start()
            yield machines
        finally:
            for machine in machines:
                machine.kill(signal.SIGQUIT)
                machine.link.close()
                if machine.log.exists():  # pytest shows the output if the test fails.
                    print(f"--- {machine.name}", *machine.log.read_text().splitlines()[-80:], sep="\n")


class Observer:
    """A writer and a monitor for each database, which connect to it directly, whatever Patroni reports.

    Attributes:
        acknowledged: The start time, machine name and row of each insert that was acknowledged.
        periods: For each run of a server as a primary, two times between which it certainly was one. A primary
            cannot become a standby without a restart, so the period has no gaps, even where samples do.
    """

    def __init__(self, machines: list[Machine]):
        self.acknowledged: list[tuple[float, str, int]] = []
        self.periods: dict[tuple[str, object], tuple[float, float]] = {}
        self._rows = itertools.count()
        self._stopped = threading.Event()
        for machine, step in itertools.product(machines, (self._write, self._monitor)):
            threading.Thread(target=self._repeat, args=(machine, step), daemon=True).start()

    def close(self) -> None:
        self._stopped.set()

    def _repeat(self, machine: Machine, step) -> None:
        while not self._stopped.wait(0.2):
            with suppress(psycopg2.Error), machine.connect() as connection, connection.cursor() as cursor:
                while not self._stopped.wait(0.05):
                    step(machine.name, cursor)

    def _write(self, name: str, cursor) -> None:
        # No statement timeout: PostgreSQL reports success if it cancels the wait for a synchronous standby.
        started, row = time.monotonic(), next(self._rows)
        with suppress(psycopg2.errors.ReadOnlySqlTransaction):
            cursor.execute("insert into rows values (%s)", [row])
            self.acknowledged.append((started, name, row))
            return
        self._stopped.wait(0.2)  # A standby logs each rejection.

    def _monitor(self, name: str, cursor) -> None:
        started = time.monotonic()
        cursor.execute("select pg_is_in_recovery(), pg_postmaster_start_time()")
        is_standby, run = cursor.fetchone()
        if not is_standby:
            first, _ = self.periods.get((name, run), (time.monotonic(), None))
            self.periods[name, run] = first, started

    def writers_since(self, moment: float) -> set[str]:
        return {name for started, name, _ in [*self.acknowledged] if started > moment}

    def simultaneous_primaries(self) -> list[tuple[str, str]]:
        pairs = itertools.combinations(self.periods.copy().items(), 2)
        return [(a[0], b[0]) for (a, (a0, a1)), (b, (b0, b1)) in pairs if a0 < b1 and b0 < a1]
