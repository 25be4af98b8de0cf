"""The files in examples/deploy are right, and the commands in them run a cluster as they are."""

from __future__ import annotations

import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
from http.client import HTTPConnection
from pathlib import Path

import pytest
import yaml

from pyraft.cli.main import make_parser
from tests.integration.clusters import PATIENCE, eventually
from tests.ports import free_ports

PROJECT = Path(__file__).parents[2]
DEPLOY = PROJECT / "examples" / "deploy"
UNIT = (DEPLOY / "pyraft.service").read_text()
IMAGE = (DEPLOY / "Dockerfile").read_text()
MANIFESTS = {
    (each["kind"], each["metadata"]["name"]): each
    for each in yaml.safe_load_all((DEPLOY / "statefulset.yaml").read_text())
}
SET = MANIFESTS["StatefulSet", "pyraft"]["spec"]
POD = SET["template"]["spec"]
CONTAINER = POD["containers"][0]
PROGRAM = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m pyraft "$@"\n'


@pytest.fixture
def program(tmp_path):
    """The command ``pyraft``, as it would be installed."""
    path = tmp_path / "bin" / "pyraft"
    path.parent.mkdir()
    path.write_text(PROGRAM)
    path.chmod(0o755)
    return path


@pytest.fixture
def tokens(tmp_path):
    path = tmp_path / "tokens"
    path.write_text(f"me admin {hashlib.sha256(b'secret').hexdigest()}\n")
    return path


def ask(host, port, method, path, body=None):
    """The answer's body, or None if there is none yet."""
    connection = HTTPConnection(host, port, timeout=PATIENCE)
    try:
        connection.request(method, path, body, {"Authorization": "Bearer secret"})
        answer = connection.getresponse()
        text = answer.read()
        return text if answer.status < 300 else None
    except OSError:
        return None
    finally:
        connection.close()


def environment(**more):
    return {**os.environ, "PYTHONPATH": str(PROJECT), **more}


# systemd


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_systemd_has_no_objection_to_the_unit(program, tmp_path):
    unit = tmp_path / "pyraft.service"
    unit.write_text(UNIT.replace("/opt/pyraft/bin/pyraft", str(program)))

    done = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True)

    said = [
        line for line in done.stderr.splitlines() if "pyraft" in line
    ]  # and not of the machine's own units
    assert said == []


def words_of_unit(settings):
    """The unit's command as systemd makes it: ``${NAME}`` is one word, and ``$NAME`` as many as it has."""
    line = next(line for line in UNIT.splitlines() if line.startswith("ExecStart=")).removeprefix(
        "ExecStart="
    )
    for word in line.split():
        if word.startswith("$") and not word.startswith("${"):
            yield from settings[word[1:]].split()
        else:
            yield re.sub(r"\$\{(\w+)\}", lambda name: settings[name[1]], word)


def settings_of(text):
    return dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))


def test_the_unit_starts_a_member_with_the_settings_of_its_machine(program, tokens, tmp_path):
    settings = settings_of((DEPLOY / "member").read_text())
    _, *typed = words_of_unit(settings)
    options = make_parser().parse_args(typed)
    assert (options.id, options.members) == (settings["ID"], settings["CLUSTER"].removeprefix("--members "))

    members, clients = free_ports(2)
    settings |= {"CLIENTS": f"127.0.0.1:{clients}", "CLUSTER": f"--members n1=127.0.0.1:{members}"}
    moved = {
        "/opt/pyraft/bin/pyraft": str(program),
        "/var/lib/pyraft": str(tmp_path / "data"),
        "0.0.0.0:7000": f"0.0.0.0:{members}",
        "/etc/pyraft/tokens": str(tokens),
    }
    command = [moved.get(word, word) for word in words_of_unit(settings)]
    with subprocess.Popen(command, env=environment(), stderr=subprocess.DEVNULL) as member:
        try:
            eventually(lambda: ask("127.0.0.1", clients, "PUT", "/v1/keys/a", b"b") is not None, "it works")
            member.terminate()
            assert member.wait(PATIENCE) == 0
        finally:
            member.kill()


def test_the_line_for_a_machine_that_comes_later_is_right_too():
    text = (DEPLOY / "member").read_text()
    settings = settings_of(text.replace("\nCLUSTER=", "\n#").replace("\n#CLUSTER=", "\nCLUSTER="))

    _, *typed = words_of_unit(settings)

    options = make_parser().parse_args(typed)
    assert (options.members, options.join, options.advertise) == (None, "10.0.0.1:7000", "10.0.0.4:7000")


# Docker


def test_the_image_is_made_of_what_is_there_and_runs_the_command():
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", IMAGE, re.MULTILINE)
    assert copied
    assert [name for names in copied for name in names.split() if not (PROJECT / name).exists()] == []
    assert 'ENTRYPOINT ["pyraft"]' in IMAGE
    user = re.search(r"^USER (\d+)$", IMAGE, re.MULTILINE)
    assert user is not None and int(user[1]) == POD["securityContext"]["runAsUser"]


# Kubernetes


def test_the_manifests_fit_each_other():
    service = MANIFESTS["Service", SET["serviceName"]]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert SET["podManagementPolicy"] == "Parallel"
    labels = SET["template"]["metadata"]["labels"]
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    for (kind, _), each in MANIFESTS.items():
        if kind == "Service":
            assert each["spec"]["selector"] == labels
            assert all(ports[port["name"]] == port["port"] for port in each["spec"]["ports"])
        elif kind == "NetworkPolicy":
            assert each["spec"]["podSelector"]["matchLabels"] == labels
        else:
            assert each["spec"]["selector"]["matchLabels"] == labels
    volumes = {volume["name"] for volume in POD["volumes"]}
    volumes |= {claim["metadata"]["name"] for claim in SET["volumeClaimTemplates"]}
    assert {mount["name"] for mount in CONTAINER["volumeMounts"]} == volumes


def test_the_manifests_satisfy_the_published_schema():
    validate = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate has 22 MB of schemas")

    for each in MANIFESTS.values():
        validate.validate(each, "1.30", strict=True)


def variables_of(pod):
    """What Kubernetes puts into the environment of ``pod``."""
    found = {}
    for each in CONTAINER["env"]:
        if "valueFrom" in each:
            field = each["valueFrom"]["fieldRef"]["fieldPath"]
            found[each["name"]] = {"metadata.name": pod, "metadata.namespace": "default"}[field]
        else:
            found[each["name"]] = re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], each["value"])
    return found


def can_have_names():
    """Whether a process may have an /etc/hosts of its own here."""
    try:
        command = ["unshare", "--mount", "mount", "--bind", "/etc/hosts", "/etc/hosts"]
        return subprocess.run(command, capture_output=True).returncode == 0
    except OSError:
        return False


@pytest.mark.slow
@pytest.mark.skipif(not can_have_names(), reason="it takes root, and namespaces for mounts")
def test_the_command_of_the_pods_makes_a_cluster_that_another_pod_joins(program, tokens, tmp_path):
    members, clients = free_ports(2)
    addresses = {f"pyraft-{number}": f"127.0.0.{number + 2}" for number in range(2)}
    hosts = tmp_path / "hosts"
    hosts.write_text(
        "".join(f"{address} {pod}.pyraft.default.svc.cluster.local\n" for pod, address in addresses.items())
    )
    (script,) = CONTAINER["args"]
    running = []

    def start(pod):
        moved = {
            ":7000": f":{members}",
            ":7100": f":{clients}",
            "/var/lib/pyraft": str(tmp_path / pod),
            "/etc/pyraft/tokens": str(tokens),
        }
        variables = variables_of(pod)
        variables["MEMBERS"] = variables["MEMBERS"].split(",")[0]  # one is quicker than three
        command = script
        for old, new in moved.items():
            command = command.replace(old, new)
            variables = {name: value.replace(old, new) for name, value in variables.items()}
        with_hosts = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            'mount --bind "$0" /etc/hosts && exec "$@"',
            str(hosts),
        ]
        path = f"{program.parent}{os.pathsep}{os.environ['PATH']}"
        running.append(
            subprocess.Popen(
                [*with_hosts, *CONTAINER["command"], command],
                env=environment(**variables, PATH=path),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
            )
        )

    try:
        first, last = addresses
        start(first)
        key = "/v1/keys/colour"
        eventually(lambda: ask(addresses[first], clients, "PUT", key, b"red") is not None, "it begins")
        start(last)
        eventually(lambda: ask(addresses[last], clients, "GET", key) == b"red", "the other one has it, too")
    finally:
        for process in running:
            process.terminate()
        for process in running:
            process.wait(PATIENCE)
