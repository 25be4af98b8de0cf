"""Follow the runbook "Replace a lost cluster", with the commands on its page."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256

import pytest
import yaml

from pyraft import Client, Config, Raft, RaftError
from pyraft.store import Store, commands
from pyraft.transport import Tls
from tests.support.certificates import make_tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.markdown import blocks_of
from tests.support.ports import free_addresses
from tests.support.project import PROJECT, environment
from tests.support.serve_processes import run_cli

PAGE = (PROJECT / "docs/operations/backup-and-restore.md").read_text(encoding="utf-8")
RUNBOOK = PAGE.partition("\n## Replace a lost cluster\n")[2].partition("\n## ")[0]
SERVE, RESTORE, ADD, SCRIPT, POD_RESTORE, POD_EXCHANGE, POD_ADD = (
    block.code.replace("\\\n", "") for block in blocks_of(RUNBOOK, "runbook")
)
CLOSED = "--set allow_new_cluster=false"
GAP = 10**9
TOKEN = "secret"
IDS = "n1", "n2", "n3"
WITH_TASK = """
import sys, threading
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


@pytest.mark.slow
def test_replacement_acknowledges_nothing_early_and_fences_the_old_holders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_tls(tmp_path, "members")
    write_tokens(tmp_path / "tokens")
    (tmp_path / "clients").mkdir()
    make_tls(tmp_path / "clients", "clients")
    named = [f"{id}.example:{port}" for port in (7100, 7000) for id in IDS]
    named += ["n1.example:7106", "n1.example:7006"]
    local = dict(zip(named, free_addresses(8), strict=True))
    servers = ",".join(list(local.values())[:3])
    local |= {"/var/lib/pyraft": "n1", "/etc/pyraft/tokens": "tokens", "clients-ca.pem": "clients/ca.pem"}
    local |= {"members-ca.pem": "ca.pem", "n1.pem": "cert.pem", "n1.key": "key.pem"}
    variables = {"PYRAFT_SERVERS": servers, "PYRAFT_CA": "ca.pem", "PYRAFT_TOKEN": TOKEN}
    members = ",".join(f"{id}={id}.example:7000" for id in IDS)
    ttl, running, writes, holds, storage = 3, {}, [], [], Resource()

    def words(line):
        return shlex.split(localize(line, local))[1:]

    def cli(line):
        return run_cli(words(line), variables)

    def start(id, setting=""):
        line = f"pyraft serve {id} --id {id} --clients {id}.example:7100 --members {members} {setting} "
        line += SERVE[SERVE.index("--ca ") :]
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
        options = {"tls": Tls.from_files(ca="ca.pem"), "token": TOKEN, "ttl": ttl, "timeout": 2}
        writer, holder = (stack.enter_context(Client(servers, **options)) for _ in range(2))
        eventually(lambda: cli("pyraft status --strict")[0] == 0, "the cluster has started", pause=0.2)
        assert cli("pyraft put colour red")[0] == cli("pyraft backup night.backup")[0] == 0
        stack.enter_context(repeating(lambda: writes.append(writer.put("order", b"x").result())))
        stack.enter_context(repeating(hold_lock))
        eventually(lambda: len(writes) > 20 and storage.highest and leaderships(), "all three work")

        for id in IDS:
            stop(running[id])
            shutil.rmtree(id)
        lost_at = time.monotonic()
        for id in IDS:
            start(id, CLOSED)
        eventually(lambda: "allow_new_cluster" in cli("pyraft status")[1], "the members wait", pause=0.2)
        before = writes[:], holds[:], leaderships()
        assert cli("pyraft status")[0] == 1
        for refused in "put colour blue", "get colour --max-age inf", "backup empty.backup --max-age inf":
            assert cli(f"pyraft {refused} --timeout 0.5")[0] in (3, 4)

        stop(running["n1"], signal.SIGTERM)
        private = spawn(stack, [sys.executable, "-m", "pyraft", *words(SERVE)], env=environment())
        eventually(lambda: cli("pyraft status --servers n1.example:7106")[0] == 0, "n1 leads", pause=0.2)
        for line in RESTORE.splitlines():
            assert cli(line)[0] == 0
        eventually(lambda: time.monotonic() > lost_at + ttl and holds[-1].lost.done(), "the TTL has passed")
        stop(private, signal.SIGTERM)
        assert (writes, holds, leaderships()) == before

        start("n1", CLOSED)
        eventually(lambda: writes[-1] > GAP, "the writer has returned")
        add, status = ADD.splitlines()
        assert cli(add)[0] == 0
        eventually(lambda: cli(status)[0] == 0, "all members have caught up", pause=0.2)
        eventually(lambda: storage.highest > GAP, "the resource has accepted the new holder")

        old_writes, old_holds, old_leaderships = before
        assert not storage.write(old_holds[-1].token)
        assert min(writes[len(old_writes) :]) > GAP > max(old_writes)
        assert min(leaderships()[len(old_leaderships) :]) > GAP > max(old_leaderships)
        assert cli("pyraft get colour --servers n3.example:7100") == (0, "red")


@pytest.mark.slow
def test_script_restores_the_directory_of_an_own_program(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    private, *addresses = free_addresses(3)
    members = dict(zip(IDS, addresses, strict=False))

    def member(directory, id, voters, **settings):
        config = Config(**settings)
        return Raft.open(directory, id=id, fsm=Store(), address=members[id], bootstrap=voters, config=config)

    with member("lost", "n1", {"n1": members["n1"]}) as raft:
        raft.apply(commands.add("orders"), WAIT_TIMEOUT, forward=True).result()
        raft.backup("night.backup").result()
    local = {
        "myapp import": "pyraft.store import Store as",
        "/var/lib/pyraft": "n1",
        "127.0.0.1:7006": private,
    }

    with member("n2", "n2", members, allow_new_cluster=False) as waiting:
        exec(localize(SCRIPT, local), {})
        with member("n1", "n1", members, allow_new_cluster=False) as raft:
            assert next(iter(raft.leaderships())).token > GAP
            raft.change_members(members).result()
            assert waiting.read(lambda store: store.get("orders"), timeout=WAIT_TIMEOUT).result()


@pytest.mark.slow
def test_pods_are_restored_with_the_command_line_of_the_stateful_set(tmp_path):
    manifests = yaml.safe_load_all((PROJECT / "examples/deploy/statefulset.yaml").read_text(encoding="utf-8"))
    (stateful_set,) = [each for each in manifests if each["kind"] == "StatefulSet"]
    (container,) = stateful_set["spec"]["template"]["spec"]["containers"]
    pods, addresses = ("pyraft-0", "pyraft-1"), free_addresses(6)  # A third pod would only cost time.
    members, clients = (dict(zip(pods, addresses[first:], strict=False)) for first in (0, 2))
    program = tmp_path / "pyraft"
    program.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m pyraft "$@"\n')
    program.chmod(0o755)
    write_tokens(tmp_path / "tokens")

    def shell(pod, script, allow="false"):
        (tmp_path / pod).mkdir(exist_ok=True)
        local = {"0.0.0.0:7000": members[pod], "0.0.0.0:7100": clients[pod], "127.0.0.1:7106": addresses[4]}
        local |= dict.fromkeys(["127.0.0.1:7006", "$POD_NAME.$DOMAIN:7006"], addresses[5])
        local |= {"/var/lib/pyraft": str(tmp_path / pod), "/etc/pyraft/tokens": str(tmp_path / "tokens")}
        variables = environment(
            ALLOW_NEW_CLUSTER=allow,
            POD_NAME=pod,
            NAMESPACE="default",
            DOMAIN="pyraft.default.svc.cluster.local",
            MEMBERS=",".join(map("=".join, members.items())),
            PYRAFT_SERVERS=clients[pod],
            PYRAFT_TOKEN=TOKEN,
            PATH=f"{tmp_path}{os.pathsep}{os.environ['PATH']}",
        )
        return spawn(stack, ["sh", "-c", localize(script, local)], env=variables)

    def start(pod, allow="false"):
        return shell(pod, container["args"][0], allow)

    def cli(pod, *arguments):
        return run_cli(arguments, {"PYRAFT_SERVERS": clients[pod], "PYRAFT_TOKEN": TOKEN})

    first, second = pods
    with ExitStack() as stack:
        lost = [start(pod, "true") for pod in pods]
        eventually(lambda: cli(first, "put", "colour", "red")[0] == 0, "the pods serve", pause=0.2)
        assert cli(first, "backup", tmp_path / first / "night.backup")[0] == 0
        for pod, process in zip(pods, lost, strict=True):
            process.kill()
            process.wait(WAIT_TIMEOUT)
            shutil.rmtree(tmp_path / pod / "data")
        waiting, _ = map(start, pods)
        eventually(lambda: "allow_new_cluster" in cli(first, "status")[1], "the pods wait", pause=0.2)

        assert shell(first, POD_RESTORE + POD_EXCHANGE).wait(WAIT_TIMEOUT) == 0
        waiting.wait(WAIT_TIMEOUT)
        start(first)
        eventually(lambda: cli(first, "get", "colour") == (0, "red"), "the first pod is ready", pause=0.2)
        assert shell(first, POD_ADD).wait(WAIT_TIMEOUT) == 0

        eventually(lambda: cli(second, "status", "--strict")[0] == 0, "both pods are ready", pause=0.2)
        assert cli(second, "get", "colour") == (0, "red")
        assert (tmp_path / first / "replaced.backup").exists()
