"""Run nginx and HAProxy with the configurations in the deployment guide, changing only the addresses."""

import os
import pwd
import re
import shutil
import socket
import subprocess
import tempfile
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.ports import free_addresses

GUIDE = Path(__file__).parents[3] / "docs" / "operations" / "deploy.md"

# The surrounding files, which a distribution provides. All paths are relative to the temporary directory.
NGINX_MAIN = """
daemon off;
master_process off;
pid nginx.pid;
error_log stderr;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    include pyraft.conf;
}
"""
HAPROXY_MAIN = """
global
    maxconn 100
    nbthread 1
    stats socket unix@stats
"""


def find_program(name):
    """Return the path of a program, or None. Debian installs both proxies outside a normal user's PATH."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin")


def documented_configuration(name, address, members):
    """Return the guide's configuration for the proxy ``name``, listening on ``address``."""
    (text,) = re.findall(rf"^```{name}\n(.*?)^```", GUIDE.read_text(encoding="utf-8"), re.M | re.S)
    addresses = {f"10.0.0.{number}:7100": member for number, member in enumerate(members, 1)}
    addresses["10.0.0.9:7100"] = address
    return re.sub(r"[\d.]+:\d+", lambda match: addresses[match[0]], text)


@dataclass(frozen=True)
class Proxy:
    name: str
    clients: str
    """The address on which the proxy listens."""
    directory: Path

    def is_listening(self):
        """Return whether all sockets accept connections. HAProxy opens its statistics socket separately."""
        if self.name == "haproxy":
            with socket.socket(socket.AF_UNIX) as probe:
                if probe.connect_ex(str(self.directory / "stats")) != 0:
                    return False
        host, _, port = self.clients.partition(":")
        with socket.socket() as probe:
            return probe.connect_ex((host, int(port))) == 0

    def health_checks(self):
        """Return HAProxy's state and latest check result for each member, such as ``("UP", "L7OK")``."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(WAIT_TIMEOUT)
            connection.connect(str(self.directory / "stats"))
            connection.sendall(b"show stat -1 4 -1\n")  # type 4 selects the servers
            with connection.makefile() as response:
                header, *lines = response.read().strip().splitlines()
        rows = [dict(zip(header.split(","), line.split(","), strict=True)) for line in lines]
        return {row["svname"]: (row["status"], row["check_status"]) for row in rows}


@contextmanager
def running_proxy(name, members, configuration=documented_configuration):
    """Run a proxy for the client addresses ``members``, as an unprivileged user. It logs to stderr."""
    (address,) = free_addresses(1)
    # pytest's tmp_path is accessible only to the user who runs the tests.
    with tempfile.TemporaryDirectory(prefix=f"pyraft-{name}-") as temporary:
        directory = Path(temporary)
        (directory / "pyraft.conf").write_text(configuration(name, address, members))
        (directory / "main.conf").write_text(NGINX_MAIN if name == "nginx" else HAPROXY_MAIN)
        arguments = {
            "nginx": ["-p", temporary, "-c", "main.conf"],
            "haproxy": ["-db", "-f", "main.conf", "-f", "pyraft.conf"],
        }[name]
        identity = {}
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            identity = {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
            for path in (directory, *directory.iterdir()):
                os.chown(path, nobody.pw_uid, nobody.pw_gid)
        proxy = Proxy(name, address, directory)
        process = subprocess.Popen([find_program(name), *arguments], cwd=directory, **identity)
        try:
            eventually(lambda: process.poll() is not None or proxy.is_listening(), f"{name} listens")
            assert process.poll() is None, f"{name} exited with {process.returncode}; see its stderr"
            yield proxy
        finally:
            process.kill()
            process.wait(WAIT_TIMEOUT)
