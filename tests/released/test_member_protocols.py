"""Members switch from gRPC to TCP during a rolling upgrade, and back during a rollback."""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from pyraft import Client
from pyraft.transport import Tls
from tests.e2e.cli.test_serve_processes import Process
from tests.released.make_data import IDS
from tests.released.test_rolling_upgrade import PROJECT, code_of
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_ports


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("release", "with_tls"), [("3a9a34c", False), ("4baf5b55", True)])
def test_upgrade_and_rollback_under_load_with_unchanged_command_lines(tmp_path, release, with_tls):
    old, ports = code_of(release, tmp_path / "old"), free_ports(6)
    member_ports = dict(zip(IDS, ports[:3], strict=True))
    members = [
        Process(tmp_path, id, port, member_ports, old) for id, port in zip(IDS, ports[3:], strict=True)
    ]
    tls = None
    if with_tls:
        ca, client_ca = Authority(tmp_path, "members"), Authority(tmp_path, "clients")
        tls = Tls.from_files(*client_ca.issue("client"), ca.file)
        for id, member in zip(IDS, members, strict=True):
            certificate, key = ca.issue(id)
            member.command += ["--certificate", str(certificate), "--key", str(key), "--ca", str(ca.file)]
            member.command += ["--client-ca", str(client_ca.file)]

    def write_through(member):
        with Client(member.clients, tls=tls, timeout=WAIT_TIMEOUT) as client:
            client.put("probe", b"").result()

    def restart(member, code):
        member.kill()
        member.code = code
        member.start()
        eventually(lambda: "members at" in member.log.read_text().rpartition("restart\n")[2], "it listens")
        write_through(member)

    def logged(protocol):
        return [
            line for member in members for line in re.findall(f"to {protocol} .*", member.log.read_text())
        ]

    with ExitStack() as stack:
        for member in members:
            member.command += ["--log-level", "debug"]
            member.start()
            stack.callback(member.kill)
        client = stack.enter_context(
            Client([member.clients for member in members], tls=tls, timeout=WAIT_TIMEOUT, ttl=120)
        )
        stopping, counts = threading.Event(), []

        def count():
            while not stopping.wait(0.01):
                counts.append(client.add("counter").result())

        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(stopping.set)
        counting = pool.submit(count)

        def wait_for_progress():
            before = len(counts)
            eventually(lambda: counting.result() if counting.done() else len(counts) > before + 5, "writes")

        for code in (PROJECT, old):
            for member in members:
                wait_for_progress()
                with member.log.open("a") as log:
                    log.write("restart\n")
                restart(member, code)
        wait_for_progress()
        stopping.set()
        counting.result()

    assert counts == list(range(1, len(counts) + 1))
    assert logged("gRPC"), "new members fell back to gRPC"
    for member in members:
        assert not re.search(r" ERROR |Traceback|^E\d{4} ", member.log.read_text(), re.MULTILINE)
