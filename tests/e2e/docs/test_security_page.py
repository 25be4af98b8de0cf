"""Create certificates with the commands on the security page, and run its cluster with them."""

import re
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from pyraft.cli import main, serve
from pyraft.cli.main import make_parser
from pyraft.transport import Tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_ports
from tests.support.tokens import RIGHTS

PAGE = (Path(__file__).parents[3] / "docs/operations/security.md").read_text(encoding="utf-8")
SECRET, CREATE, SERVE, CONNECT = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)


def create_certificates():
    subprocess.run(["sh", "-ec", re.sub(r"n\d\.example", "localhost", CREATE)], check=True)


@pytest.fixture(autouse=True)
def certificates(tmp_path, monkeypatch):
    if shutil.which("openssl") is None:
        pytest.skip("needs openssl")
    monkeypatch.chdir(tmp_path)
    create_certificates()


@pytest.mark.parametrize(
    ("name", "ca", "purpose", "is_valid"),
    [
        ("n1", "members", "sslserver", True),
        ("n1", "members", "sslclient", True),
        ("app", "clients", "sslclient", True),
        ("app", "members", "sslclient", False),
    ],
)
def test_strict_verification(name, ca, purpose, is_valid):
    command = f"openssl verify -x509_strict -purpose {purpose} -CAfile {ca}-ca.pem {name}.pem"

    assert (subprocess.run(command.split()).returncode == 0) == is_valid


def test_second_run_replaces_only_a_deleted_certificate():
    before = {file: file.read_bytes() for file in Path().iterdir()}
    Path("n1.pem").unlink()

    create_certificates()

    assert {file.name for file in before if file.read_bytes() != before[file]} == {"n1.pem", "n1.key"}
    assert {file.stat().st_mode & 0o077 for file in Path().glob("*.key")} == {0}


def test_cluster_serves_the_cli_and_a_strict_client(monkeypatch, capsys):
    ids = ("n1", "n2", "n3")
    addresses = [f"{id}.example:{port}" for id in ids for port in (7000, 7100)]
    ports = dict(zip(addresses, free_ports(6), strict=True))

    def words(command):
        local = re.sub(r"n\d\.example:\d+", lambda found: f"localhost:{ports[found[0]]}", command)
        return shlex.split(local.replace("\\\n", ""))[1:]

    export, status = CONNECT.splitlines()
    for assignment in words(export):
        monkeypatch.setenv(*assignment.split("="))
    strict = ssl.create_default_context(cafile="members-ca.pem")
    strict.verify_flags |= ssl.VERIFY_X509_STRICT  # The default from Python 3.13.
    strict.load_cert_chain("app.pem", "app.key")
    with ExitStack() as stack:
        for id in ids:
            command = re.sub(r"/var/lib/pyraft|(?<= )n1(?!=)", id, SERVE)
            stack.enter_context(serve._open(make_parser().parse_args(words(command))))
        eventually(lambda: main(words(status)) == 0, "the cluster has a leader")
        assert main(["put", "colour", "red", "--servers", f"localhost:{ports['n2.example:7100']}"]) == 0
        with (
            socket.create_connection(("localhost", ports["n3.example:7100"]), WAIT_TIMEOUT) as plain,
            strict.wrap_socket(plain, server_hostname="localhost") as secure,
        ):
            secure.sendall(b"GET /v1/keys/colour HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert secure.recv(12) == b"HTTP/1.1 200"

    assert "certificate" not in "".join(capsys.readouterr())


@pytest.mark.skipif(shutil.which("curl") is None, reason="needs curl")
def test_the_files_of_a_secret_serve_the_cli_and_curl(tmp_path, monkeypatch):
    subprocess.run(
        ["sh", "-ec", SECRET.replace("pyraft", shlex.join([sys.executable, "-m", "pyraft"]))], check=True
    )
    assert Path("secret").stat().st_mode & 0o077 == 0
    monkeypatch.setenv("PYRAFT_TOKEN", "secret")
    monkeypatch.setenv("PYRAFT_CA", "ca.pem")
    with running(tmp_path, 1, tls=Tls.from_secret(Path("secret").read_text()), rights=RIGHTS) as (server,):
        assert main(["put", "colour", "red", "--servers", server.clients]) == 0
        curl = ["curl", "-s", "--noproxy", "*", "--cacert", "ca.pem", "-H", "Authorization: Bearer secret"]
        assert subprocess.check_output([*curl, f"https://{server.clients}/v1/keys/colour"]) == b"red"
