"""Follow the runbooks for a lost cluster and, in pods or an own program, for a lost quorum."""

import os
import re
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from hashlib import sha256

import pytest
import yaml

from pyraft import Client, Raft, RaftError, command
from pyraft.cli import serve
from pyraft.cli.main import make_parser
from pyraft.store import SqliteFSM, Store, commands
from pyraft.transport import Tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.markdown import blocks_of
from tests.support.ports import free_addresses
from tests.support.project import PROJECT, environment
from tests.support.serve_processes import run_cli
from tests.support.tokens import write_secret


def code_of(page):
    text = (PROJECT / "docs/operations" / page).read_text(encoding="utf-8")
    return [block.code.replace("\\\n", "") for block in blocks_of(text, page)]


FOUND, POD_FOUND = code_of("replace-a-lost-cluster.md")
QUORUM = code_of("recover-from-quorum-loss.md")
GAP = 10**15
BEYOND_LOOPBACK = "import pyraft._raft.open; pyraft._raft.open.is_loopback_address = lambda address: False"
"""Makes the local ports of a process count as the addresses of real machines."""
TOKEN = "secret"
IDS = "n1", "n2", "n3"
WITH_TASK = f"""
import sys, threading
{BEYOND_LOOPBACK}
from pyraft.cli import main, serve

def report_leaderships(raft):
    for leadership in raft.leaderships():
        with open("leaderships", "a") as file:
            print(leadership.token, file=file)

def open_with_task(options, open_server=serve._open):
    server = open_server(options)
    start = server.start
    def start_with_task():
        result = start()
        threading.Thread(target=report_leaderships, args=[server.raft], daemon=True).start()
        return result
    server.start = start_with_task
    return server

serve._open = open_with_task
sys.exit(main(sys.argv[1:]))
"""
"""``pyraft serve`` with a leader's task, which appends its token to a file."""


class Resource:
    """A system outside the cluster that refuses any token below the highest that it has seen."""

    highest = 0

    def write(self, token):
        self.highest = max(self.highest, token)
        return token == self.highest


def localize(text, replacements):
    return re.sub("|".join(map(re.escape, replacements)), lambda found: replacements[found[0]], text)


def write_tokens(path):
    path.write_text(f"operator admin {sha256(TOKEN.encode()).hexdigest()}\n")


def spawn(stack, command, **options):
    def kill():
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    process = stack.enter_context(subprocess.Popen(command, start_new_session=True, **options))
    stack.callback(kill)
    return process


@contextmanager
def repeating(action):
    def run():
        while not stopped.wait(0.05):
            with suppress(RaftError):
                action()

    stopped, thread = threading.Event(), threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join(WAIT_TIMEOUT)


@pytest.mark.promise
def test_replacement_acknowledges_nothing_early_and_fences_the_old_holders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_secret(tmp_path)
    write_tokens(tmp_path / "tokens")
    named = [f"{id}.example:{port}" for port in (7100, 7000) for id in IDS]
    local = dict(zip(named, free_addresses(6), strict=True))
    servers = ",".join(list(local.values())[:3])
    local |= {"/var/lib/pyraft": "n1", "/etc/pyraft/tokens": "tokens", "/etc/pyraft/secret": "secret"}
    variables = {"PYRAFT_SERVERS": servers, "PYRAFT_CA": "ca.pem", "PYRAFT_TOKEN": TOKEN}
    members = ",".join(f"{id}={id}.example:7000" for id in IDS)
    ttl, running, writes, holds, storage = 3, {}, [], [], Resource()

    def words(line):
        return shlex.split(localize(line, local))[1:]

    def cli(line):
        return run_cli(words(line), variables)

    def start(id):
        line = f"pyraft serve {id} --id {id} --clients {id}.example:7100 --members {members} "
        line += "--secret-file /etc/pyraft/secret --tokens /etc/pyraft/tokens"
        running[id] = spawn(stack, [sys.executable, "-c", WITH_TASK, *words(line)], env=environment())

    def stop(process, number=signal.SIGKILL):
        process.send_signal(number)
        process.wait(WAIT_TIMEOUT)

    def leaderships():
        with suppress(FileNotFoundError):
            return list(map(int, (tmp_path / "leaderships").read_text().split()))

    def hold_lock():
        if not holds or holds[-1].lost.done():
            holds.append(holder.lock("job").acquire(timeout=2).result())
        storage.write(holds[-1].token)

    with ExitStack() as stack:
        for id in IDS:
            start(id)
        eventually(lambda: cli("pyraft init n2")[0] == 0, "the cluster is founded", pause=0.2)
        options = {"tls": Tls.from_files(ca="ca.pem"), "token": TOKEN, "ttl": ttl, "timeout": 2}
        writer, holder = (stack.enter_context(Client(servers, **options)) for _ in range(2))
        eventually(lambda: cli("pyraft status --strict")[0] == 0, "the cluster has started", pause=0.2)
        assert cli("pyraft put colour red")[0] == cli("pyraft backup night.backup")[0] == 0
        clients = stack.enter_context(ExitStack())

        def start_clients():
            clients.enter_context(repeating(lambda: writes.append(writer.put("order", b"x").result())))
            clients.enter_context(repeating(hold_lock))

        start_clients()
        eventually(lambda: len(writes) > 20 and storage.highest and leaderships(), "all three work")

        for id in IDS:
            stop(running[id])
            shutil.rmtree(id)
        lost_at = time.monotonic()
        for id in IDS:
            start(id)
        eventually(lambda: "very first start" in cli("pyraft status")[1], "the members wait", pause=0.2)
        before = writes[:], holds[:], leaderships()
        assert cli("pyraft status")[0] == 1
        for refused in "put colour blue", "get colour --max-age inf", "backup empty.backup --max-age inf":
            assert cli(f"pyraft {refused} --timeout 0.5")[0] in (3, 4)

        eventually(lambda: time.monotonic() > lost_at + ttl and holds[-1].lost.done(), "the TTL has passed")
        assert (writes, holds, leaderships()) == before
        assert cli(FOUND)[0] == 0  # The clients keep running.
        eventually(lambda: writes[-1] > GAP, "the writer has returned")
        eventually(lambda: storage.highest > GAP, "the resource has accepted the new holder")

        old_writes, old_holds, old_leaderships = before
        assert not storage.write(old_holds[-1].token)
        assert min(writes[len(old_writes) :]) > GAP > max(old_writes)
        assert leaderships()[-1] > GAP > max(old_leaderships)
        assert cli("pyraft get colour --servers n3.example:7100") == (0, "red")


@pytest.mark.slow
def test_recovered_program_continues_with_higher_tokens(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (usual,) = free_addresses(1)

    def member():
        return Raft.open("data/n1", id="n1", fsm=Store(), address=usual, bootstrap={"n1": usual})

    with member() as raft:
        raft.apply(commands.add("orders"), WAIT_TIMEOUT, forward=True).result()
    assert run_cli(["recover", "data/n1", "--yes"], {})[0] == 0

    with member() as raft:
        assert next(raft.leaderships()).token > GAP
        assert raft.read(lambda store: store.get("orders"), timeout=WAIT_TIMEOUT).result()


CLOSED = "--set allow_new_cluster=false"


class Members:
    """The members of the runbook, without TLS and tokens. They run in this process, which is faster."""

    def __init__(self, stack, options=""):
        named = [f"{id}.example:{port}" for port in (7100, 7000) for id in IDS]
        self.local = dict(zip(named, free_addresses(6), strict=True)) | {"/var/lib/pyraft": "n1"}
        self.stack, self.options, self.running = stack, options, {}

    def words(self, line):
        return shlex.split(localize(line, self.local))[1:]

    def run(self, lines):
        for line in lines.splitlines():
            assert run_cli([*self.words(line), "--timeout", WAIT_TIMEOUT], {})[0] == 0, line

    def serve(self, line):
        options = make_parser().parse_args(self.words(f"{line} {self.options}"))
        self.running[options.id] = self.stack.enter_context(serve._open(options))
        return self.running[options.id]

    def start(self, id, setting="", voters=IDS):
        members = ",".join(f"{id}={id}.example:7000" for id in voters)
        return self.serve(
            f"pyraft serve {id} --id {id} --clients {id}.example:7100 --members {members} {setting}"
        )

    def lose(self, id):
        self.running.pop(id).stop()
        shutil.rmtree(id)


@pytest.mark.nightly
def test_members_that_lost_their_disks_in_turn_join_the_replacement(tmp_path, monkeypatch):
    """n1 and n2 meet n3 before it is lost too, so they record a higher term and an index to catch up with."""
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        members = Members(stack)
        *_, last = map(members.start, IDS)
        members.run("pyraft put colour red --servers n3.example:7100")
        members.run("pyraft backup night.backup --servers n3.example:7100")
        for id in "n2", "n1", "n2", "n3":  # Each transfer raises the term.
            members.run(f"pyraft members lead {id} --servers n3.example:7100")
        term = last.raft.term
        for id in "n1", "n2":
            members.lose(id)
        last.stop()  # As a leader, it would send them its log.
        members.start("n3", CLOSED)
        waiting = [members.start(id, CLOSED) for id in ("n1", "n2")]
        eventually(lambda: all(server.raft.term >= term for server in waiting), "both have met n3")
        members.lose("n3")
        members.start("n3", CLOSED)

        members.run(FOUND.replace("/var/lib/pyraft", "n3"))
        status = "pyraft status --strict --servers n1.example:7100"

        eventually(lambda: run_cli(members.words(status), {})[0] == 0, "all have caught up", pause=0.2)
        for server in members.running.values():
            assert server.client(timeout=WAIT_TIMEOUT).get("colour").result().value == b"red"
        members.lose("n3")
        assert waiting[1].client(timeout=WAIT_TIMEOUT).put("colour", b"blue").result() > GAP


class Orders(SqliteFSM):
    schema = "CREATE TABLE orders (id INTEGER PRIMARY KEY)"

    @command
    def place(self):
        return self.db.execute("INSERT INTO orders DEFAULT VALUES").lastrowid


@pytest.mark.slow
def test_tokens_rise_after_the_import_of_a_members_database(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        members = Members(stack, f"--fsm {__name__}:Orders --store")
        with members.start("n1", voters=["n1"]) as lost, lost.client(timeout=WAIT_TIMEOUT) as client:
            lost.raft.read_index(WAIT_TIMEOUT).result()
            lost.raft.backup("early.backup").result(WAIT_TIMEOUT)
            lost.raft.restore("early.backup", advance=10**9).result(WAIT_TIMEOUT)
            assert client.call(Orders.place).result() == 1
            token = client.lock("job").acquire().result().token
        (database,) = (tmp_path / "n1" / "state").glob("*.sqlite")
        with closing(sqlite3.connect(database)) as db:
            db.execute("VACUUM INTO 'copy.db'")
        members.lose("n1")

        replacement = members.start("n1", CLOSED, ["n1"])
        members.run(FOUND.replace("night.backup", "copy.db"))

        with replacement.client(timeout=WAIT_TIMEOUT) as client:
            assert client.call(Orders.place).result() == 2
            assert client.lock("job").acquire().result().token > token


class Pods:
    """Processes with the command line and the environment of the StatefulSet, in which names are local ports."""

    def __init__(self, stack, home, listed, added=0):
        text = (PROJECT / "examples/deploy/statefulset.yaml").read_text(encoding="utf-8")
        (stateful_set,) = [each for each in yaml.safe_load_all(text) if each["kind"] == "StatefulSet"]
        (self.container,) = stateful_set["spec"]["template"]["spec"]["containers"]
        self.stack, self.home, self.running = stack, home, {}
        self.names = [f"pyraft-{number}" for number in range(listed + added)]
        self.listed = self.names[:listed]
        addresses = iter(free_addresses(2 * len(self.names)))
        self.members, self.clients = ({pod: next(addresses) for pod in self.names} for _ in range(2))
        program = home / "pyraft"
        code = f"{BEYOND_LOOPBACK}; import sys, pyraft.cli; sys.exit(pyraft.cli.main())"
        program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -c {shlex.quote(code)} "$@"\n')
        program.chmod(0o755)
        write_tokens(home / "tokens")
        write_secret(home)
        self.ca = str(home / "ca.pem")

    def shell(self, pod, script):
        (self.home / pod).mkdir(exist_ok=True)
        local = {"0.0.0.0:7000": self.members[pod], "0.0.0.0:7100": self.clients[pod]}
        local |= {"$POD_NAME.$DOMAIN:7000": self.members[pod]}
        local |= {f"{name}.$DOMAIN:7000": address for name, address in self.members.items()}
        local |= {"/var/lib/pyraft": str(self.home / pod), "/etc/pyraft": str(self.home)}
        variables = environment(
            POD_NAME=pod,
            NAMESPACE="default",
            DOMAIN="pyraft.default.svc.cluster.local",
            MEMBERS=",".join(f"{name}={self.members[name]}" for name in self.listed),
            PYRAFT_SERVERS=self.clients[pod],
            PYRAFT_TOKEN=TOKEN,
            PYRAFT_CA=self.ca,
            PATH=f"{self.home}{os.pathsep}{os.environ['PATH']}",
        )
        return spawn(self.stack, ["sh", "-c", localize(script, local)], env=variables)

    def run(self, pod, script):
        assert self.shell(pod, script).wait(2 * WAIT_TIMEOUT) == 0, script

    def start(self, pod):
        self.running[pod] = self.shell(pod, self.container["args"][0])

    def restart_after_exit(self, pod):
        self.running[pod].wait(WAIT_TIMEOUT)
        self.start(pod)

    def kill(self, pod):
        self.running[pod].kill()
        self.running[pod].wait(WAIT_TIMEOUT)

    def lose_volumes(self, *lost):
        """Restart every pod, and those in ``lost`` with an empty volume."""
        for pod in self.names:
            self.kill(pod)
        for pod in lost:
            shutil.rmtree(self.home / pod / "data")
        for pod in self.names:
            self.start(pod)

    def wait_for_report(self, pod, text):
        eventually(
            lambda: text in self.cli(pod, "status", "--timeout", 1)[1], f"{pod} says {text}", pause=0.2
        )

    def cli(self, pod, *arguments):
        return run_cli(
            arguments, {"PYRAFT_SERVERS": self.clients[pod], "PYRAFT_TOKEN": TOKEN, "PYRAFT_CA": self.ca}
        )

    def wait_for(self, pod, *arguments):
        eventually(lambda: self.cli(pod, *arguments)[0] == 0, f"{arguments} succeeds on {pod}", pause=0.2)

    def create_cluster(self):
        for pod in self.names:
            self.start(pod)
        self.wait_for(self.names[0], "init", self.home / self.names[0] / "data")
        self.wait_for(self.names[0], "put", "colour", "red")
        for pod in self.names:
            self.wait_for(pod, "get", "colour")

    def check_outcome(self):
        for pod in self.names:
            self.wait_for(pod, "status", "--strict")
            assert self.cli(pod, "get", "colour") == (0, "red")
        with Client(
            self.clients[pod], tls=Tls.from_files(ca=self.ca), token=TOKEN, timeout=WAIT_TIMEOUT
        ) as client:
            assert client.lock("job").acquire().result().token > GAP


@pytest.mark.nightly
def test_pods_are_restored_with_the_command_line_of_the_stateful_set(tmp_path):
    with ExitStack() as stack:
        pods = Pods(stack, tmp_path, 2)  # A third pod would only cost time.
        first = pods.names[0]
        pods.create_cluster()
        assert pods.cli(first, "backup", tmp_path / first / "night.backup")[0] == 0
        pods.lose_volumes(*pods.names)
        pods.wait_for_report(first, "very first start")

        pods.run(first, POD_FOUND.removeprefix(f"kubectl exec {first} -- "))

        pods.check_outcome()


@pytest.mark.nightly
def test_pods_scale_up_recover_their_quorum_and_scale_down(tmp_path):
    first = next(number for number, code in enumerate(QUORUM) if "/var/lib/pyraft" in code)
    move, recover, add = QUORUM[first : first + 3]
    with ExitStack() as stack:
        pods = Pods(stack, tmp_path, 3, added=1)
        *lost, survivor, added = pods.names
        pods.create_cluster()
        pods.wait_for(survivor, "status", "--strict")
        pods.lose_volumes(lost[0])  # One pod repairs itself.
        pods.wait_for(lost[0], "get", "colour")
        pods.wait_for(survivor, "status", "--strict")
        pods.lose_volumes(*lost)
        for pod in lost:
            pods.wait_for_report(pod, "recover-from-quorum-loss.md")

        for pod in survivor, added:
            pods.run(pod, move)
        for pod in survivor, added:
            pods.restart_after_exit(pod)
        assert pods.cli(added, "check", tmp_path / added / "survivor")[0] == 0
        pods.wait_for_report(survivor, "empty disk")
        pods.run(survivor, recover)
        pods.restart_after_exit(survivor)
        pods.wait_for(survivor, "get", "colour")
        pods.run(survivor, add.replace("$MEMBERS", "$MEMBERS,pyraft-3=pyraft-3.$DOMAIN:7000"))
        pods.check_outcome()

        # Until `replicas` is lowered, Kubernetes restarts the removed pod, which must not join again.
        assert pods.cli(survivor, "members", "remove", added)[0] == 0
        pods.kill(added)
        pods.start(added)
        pods.wait_for_report(added, "is no longer a member")
        pods.kill(added)
        pods.wait_for(survivor, "status", "--strict")
