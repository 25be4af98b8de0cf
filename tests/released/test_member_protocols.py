"""Members switch from gRPC to TCP during a rolling upgrade, and back during a rollback."""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from pyraft import Client
from pyraft.transport import Tls
from tests.released.make_data import IDS
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.pacing import Pace
from tests.support.ports import free_ports
from tests.support.project import PROJECT
from tests.support.releases import STABLE_LEASE_OPTION, code_of
from tests.support.serve_processes import STABLE_OPTIONS, Process


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("release", "with_tls"), [("3a9a34c", False), ("4baf5b55", True)])
def test_upgrade_and_rollback_under_load_with_unchanged_command_lines(tmp_path, release, with_tls):
    old, ports = code_of(release), free_ports(6)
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
        stopping, counts, pace = threading.Event(), [], Pace(0.1)

        def count():
            while not stopping.wait(0.01):
                counts.append(client.add("counter").result())
                pace.pause()

        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(stopping.set)
        counting = pool.submit(count)

        def wait_for_progress():
            before = len(counts)
            with pace.full_speed():
                eventually(
                    lambda: counting.result() if counting.done() else len(counts) > before + 5, "writes"
                )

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


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("joiner_is_old", [True, False])
def test_a_member_joins_a_leader_of_another_release_and_receives_a_snapshot(tmp_path, joiner_is_old):
    old, ports = code_of("3a9a34c"), free_ports(4)
    leader = Process(tmp_path, "n1", ports[0], {"n1": ports[1]}, old)
    leader.command += ["--set", "trailing_logs=1"]
    joiner = Process(tmp_path, "n2", ports[2], {}, old if joiner_is_old else PROJECT)
    at = joiner.command.index("--members")
    joiner.command[at : at + 2] = ["--address", f"127.0.0.1:{ports[3]}", "--join", f"127.0.0.1:{ports[1]}"]
    for member in (leader, joiner):
        member.command += [*STABLE_OPTIONS, STABLE_LEASE_OPTION]
    values = {f"key{number}": bytes([number]) * 500_000 for number in range(8)}  # Several chunks.

    def is_voter():
        members = send_http(leader, "GET", "/v1/members").json["members"]
        return [member["suffrage"] for member in members] == ["voter", "voter"]

    with ExitStack() as stack:
        leader.start()
        stack.callback(leader.kill)
        with Client(leader.clients, timeout=WAIT_TIMEOUT) as client:
            for key, value in values.items():
                client.put(key, value).result()
            if joiner_is_old:  # Only an upgraded cluster accepts an older release.
                leader.kill()
                leader.code = PROJECT
                leader.start()
                client.put("upgraded", b"").result()
        assert send_http(leader, "POST", "/v1/snapshot").status == 200
        joiner.start()
        stack.callback(joiner.kill)
        eventually(is_voter, "the new member votes")
        assert send_http(joiner, "PUT", "/v1/keys/forwarded", b"1").status == 204
        for key, value in values.items():
            assert send_http(joiner, "GET", f"/v1/keys/{key}").body == value
        assert any((tmp_path / "n2" / "snapshots").iterdir())
