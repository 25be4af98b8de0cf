"""Use a three-member cluster through real nginx and HAProxy, configured as in the deployment guide."""

import queue
import random
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from pyraft import Client
from pyraft.cli import main
from tests.e2e.proxies.proxies import find_program, running_proxy
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_ports
from tests.support.project import environment
from tests.support.serve_processes import Process, is_ready, settled

pytestmark = pytest.mark.slow

AWKWARD_KEYS = [
    "/config/a",
    "config//a",
    "config/./a",
    "config/b/../a",
    "config/a/",
    "config%2Fa",
    "config\\a",
    "seen/https://example.org/",
    ".",
    "..",
    "../members/n2",
    "../../../../above-the-root",
    "a b+c?d=e&f#g;h%",
    "grüße/日本",
    "é" * 512,  # the longest key, at three times its size in a URL
]


def requires(name):
    return pytest.mark.skipif(find_program(name) is None, reason=f"{name} is not installed")


HAPROXY = pytest.param("haproxy", marks=requires("haproxy"))
both_proxies = pytest.mark.parametrize(
    "proxy", [pytest.param("nginx", marks=requires("nginx")), HAPROXY], indirect=True
)


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    """The member processes by id. The tests share them, and use separate keys."""
    root, ports = tmp_path_factory.mktemp("cluster"), free_ports(6)
    addresses = {f"n{number}": port for number, port in enumerate(ports[:3], 1)}
    members = {id: Process(root, id, port, addresses) for id, port in zip(addresses, ports[3:], strict=True)}
    with settled(members.values()):
        yield members


def restart_killed(members):
    for member in members.values():
        if member.process.poll() is not None:
            member.start()
    eventually(lambda: all(map(is_ready, members.values())), "all members are ready")


def leader_id(members):
    return eventually(lambda: send_http(members["n1"], "GET", "/v1/status").json["leader"], "a leader")


@pytest.fixture
def proxy(request, members):
    restart_killed(members)
    with running_proxy(request.param, [member.clients for member in members.values()]) as proxy:
        yield proxy


@pytest.fixture
def client(proxy):
    with Client(proxy.clients, follow=False, timeout=WAIT_TIMEOUT) as client:
        yield client


@pytest.fixture
def cli(proxy, capfd):
    def run(*arguments, through=proxy):
        """Run the CLI against a proxy, check that it succeeds, and return its output."""
        code = main([*arguments, "--servers", through.clients, "--timeout", str(WAIT_TIMEOUT)])
        output = capfd.readouterr()
        assert code == 0, f"{arguments}: {output.err}"
        return output.out.strip()

    return run


@pytest.mark.nightly
@pytest.mark.parametrize("proxy", [HAPROXY], indirect=True)
def test_health_checks_follow_the_readiness_of_the_members(proxy, members):
    up = dict.fromkeys(members, ("UP", "L7OK"))
    eventually(lambda: proxy.health_checks() == up, "all members pass the check")

    members["n2"].kill()
    members["n3"].kill()
    eventually(
        lambda: [state for state, _ in proxy.health_checks().values()] == ["DOWN"] * 3,
        "the member without a quorum fails the check too",
    )

    restart_killed(members)
    eventually(lambda: proxy.health_checks() == up, "all members pass the check again")


@both_proxies
def test_probes_and_same_origin_writes_pass(proxy):
    for _ in range(3):
        assert [send_http(proxy, "GET", path).status for path in ("/health", "/ready")] == [200, 200]
    assert send_http(proxy, "PUT", "/v1/keys/origin", b"", origin=f"http://{proxy.clients}").status < 300


@pytest.mark.nightly
@both_proxies
def test_client_writes_apply_once_while_the_leader_is_killed(proxy, members, client):
    key, leader = f"{proxy.name}/client", members[leader_id(members)]
    assert client.add(key, 1).result() == 1

    pending = [client.add(key, 1) for _ in range(200)]
    leader.kill()

    assert [future.result() for future in pending] == list(range(2, 202))
    for count in range(202, 208):
        assert client.add(key, 1).result() == count
        assert client.get(key).result().value == b"%d" % count


@pytest.mark.nightly
@both_proxies
def test_cli_works_while_a_member_is_down(proxy, members, cli):
    key = f"{proxy.name}/cli"
    cli("put", key, "0")
    members[min(members.keys() - {leader_id(members)})].kill()

    # A new proxy has not noticed the failure yet, so it sends some of these requests to the dead member.
    addresses = [member.clients for member in members.values()]
    with running_proxy(proxy.name, addresses) as unaware:
        assert [cli("add", key, through=unaware) for _ in range(3)] == ["1", "2", "3"]
    with running_proxy(proxy.name, addresses) as unaware:
        assert [cli("get", key, through=unaware) for _ in range(3)] == ["3", "3", "3"]


@contextmanager
def cli_watch(proxy, prefix):
    """Run ``pyraft watch`` and yield a queue of the lines that it prints."""
    command = [sys.executable, "-m", "pyraft", "watch", prefix, "--servers", proxy.clients]
    lines = queue.Queue()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment()) as process:
        reader = threading.Thread(target=lambda: [lines.put(line) for line in process.stdout])
        reader.start()
        try:
            yield lines
        finally:
            process.kill()
            reader.join(WAIT_TIMEOUT)


@pytest.mark.nightly
@both_proxies
def test_watches_resume_when_their_member_is_killed(proxy, members, client):
    prefix = f"{proxy.name}/watch/"
    with client.watch(prefix) as watch, cli_watch(proxy, prefix) as lines:
        changes, written, seen = iter(watch), set(), set()

        def write_and_expect(key):
            client.put(key, b"value").result()
            written.add(key)
            while key not in seen:
                seen.update(next(changes).puts)
            assert seen == written
            assert lines.get(timeout=WAIT_TIMEOUT) == f"put {key} value\n"

        write_and_expect(prefix + "first")
        for id, member in members.items():  # The proxy chose the members that serve the watches.
            member.kill()
            write_and_expect(prefix + id)
            restart_killed(members)


@both_proxies
def test_awkward_keys_are_not_changed(proxy, members, client, cli):
    def stored():
        return {entry.key: entry.value for entry in client.list().result()}

    client.put("config/a", b"bystander").result()
    before = stored()

    for number, key in enumerate(AWKWARD_KEYS):
        cli("put", key, str(number))
        cli("add", key, "100")
    values = {key: str(number + 100) for number, key in enumerate(AWKWARD_KEYS)}
    assert stored() == before | {key: value.encode() for key, value in values.items()}
    assert {key: cli("get", key) for key in AWKWARD_KEYS} == values

    for key in AWKWARD_KEYS:
        cli("delete", key)
    assert stored() == before
    assert len(cli("members", "--json").splitlines()) == len(members)


@pytest.mark.nightly
@both_proxies
def test_backup_is_restored_through_any_member(proxy, members, cli, tmp_path):
    value = random.Random(0).randbytes(1_500_000)  # above nginx's default limit of 1 MiB for a body
    assert send_http(proxy, "PUT", "/v1/keys/large", value).status < 300
    backup = str(tmp_path / "backup")
    cli("backup", backup)

    addresses = [member.clients for member in members.values()]
    for first in range(3):  # Rotate the members, so that each one receives an upload.
        cli("delete", "large")
        with running_proxy(proxy.name, addresses[first:] + addresses[:first]) as rotated:
            cli("restore", backup, "--yes", through=rotated)
        assert send_http(proxy, "GET", "/v1/keys/large").body == value
    cli("delete", "large")
