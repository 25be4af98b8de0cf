"""Validate the files in examples/deploy and run clusters with the commands that they contain."""

import hashlib
import inspect
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest
import yaml

from pyraft import Config, run
from pyraft._program import run as steps
from pyraft.cli.main import make_parser
from pyraft.cli.serve import parse_members
from pyraft.server import Server
from pyraft.snapshots.backup_file import check_backup
from pyraft.transport import Tls
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running
from tests.support.ports import free_addresses, free_ports
from tests.support.project import PROJECT
from tests.support.tokens import SECRET, write_secret

DEPLOY = PROJECT / "examples" / "deploy"
UNIT = (DEPLOY / "pyraft.service").read_text()
IMAGE = (DEPLOY / "Dockerfile").read_text()
MANIFESTS = {
    (item["kind"], item["metadata"]["name"]): item
    for item in yaml.safe_load_all((DEPLOY / "statefulset.yaml").read_text())
}
SET = MANIFESTS["StatefulSet", "pyraft"]["spec"]
POD = SET["template"]["spec"]
CONTAINER = POD["containers"][0]
BACKUP_CLAIM, BACKUP_JOB = yaml.safe_load_all((DEPLOY / "backups.yaml").read_text())
BACKUP_POD = BACKUP_JOB["spec"]["template"]["spec"]
PROGRAM = f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m pyraft "$@"\n'


@pytest.fixture
def program(tmp_path):
    """A wrapper script that stands in for the installed ``pyraft`` command."""
    path = tmp_path / "bin" / "pyraft"
    path.parent.mkdir()
    path.write_text(PROGRAM)
    path.chmod(0o755)
    return path


@pytest.fixture
def tokens(tmp_path):
    write_secret(tmp_path)
    path = tmp_path / "tokens"
    path.write_text(f"me admin {hashlib.sha256(b'secret').hexdigest()}\n")
    return path


def send(host, port, method, path, body=None):
    """Return the response body, or None if the request fails."""
    context = ssl.create_default_context(cadata=Tls.from_secret(SECRET).ca.decode())
    connection = HTTPSConnection(host, port, timeout=WAIT_TIMEOUT, context=context)
    try:
        connection.request(method, path, body, {"Authorization": "Bearer secret"})
        response = connection.getresponse()
        text = response.read()
        return text if response.status < 300 else None
    except OSError:
        return None
    finally:
        connection.close()


def environment(**extra):
    return {**os.environ, "PYTHONPATH": str(PROJECT), **extra}


# systemd


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed")
def test_units_pass_systemd_verification(program, tmp_path):
    units = [tmp_path / name for name in ("pyraft.service", "pyraft-backup.service", "pyraft-backup.timer")]
    for unit in units:
        unit.write_text((DEPLOY / unit.name).read_text().replace("/opt/pyraft/bin/pyraft", str(program)))

    done = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True)

    warnings = [
        line for line in done.stderr.splitlines() if "pyraft" in line
    ]  # ignore warnings about the host's own units
    assert warnings == []


def expand_exec_start(settings):
    """Expand ExecStart as systemd does: ``${NAME}`` is one word, and ``$NAME`` is split at whitespace."""
    settings = dict(re.findall(r"^Environment=(\w+)=(.*)", UNIT, re.MULTILINE)) | settings
    line = next(line for line in UNIT.splitlines() if line.startswith("ExecStart=")).removeprefix(
        "ExecStart="
    )
    for word in line.split():
        if word.startswith("$") and not word.startswith("${"):
            yield from settings[word[1:]].split()
        else:
            yield re.sub(r"\$\{(\w+)\}", lambda name: settings[name[1]], word)


def parse_settings(text):
    return dict(line.split("=", 1) for line in text.splitlines() if line and not line.startswith("#"))


@pytest.mark.promise
def test_unit_starts_member_from_environment_file(program, tokens, tmp_path):
    settings = parse_settings((DEPLOY / "member").read_text())
    _, *arguments = expand_exec_start(settings)
    options = make_parser().parse_args(arguments)
    assert (options.id, options.members) == (settings["ID"], settings["CLUSTER"].removeprefix("--members "))

    members, clients = free_ports(2)
    settings |= {"CLIENTS": f"127.0.0.1:{clients}", "CLUSTER": f"--members n1=127.0.0.1:{members}"}
    replacements = {
        "/opt/pyraft/bin/pyraft": str(program),
        "/var/lib/pyraft": str(tmp_path / "data"),
        "0.0.0.0:7000": f"0.0.0.0:{members}",
        "/etc/pyraft/tokens": str(tokens),
        "/etc/pyraft/secret": str(tokens.with_name("secret")),
    }
    command = [replacements.get(word, word) for word in expand_exec_start(settings)]
    with subprocess.Popen(command, env=environment(), stderr=subprocess.DEVNULL) as member:
        try:
            eventually(
                lambda: send("127.0.0.1", clients, "PUT", "/v1/keys/a", b"b") is not None,
                "the member accepts a write",
            )
            member.terminate()
            assert member.wait(WAIT_TIMEOUT) == 0
        finally:
            member.kill()


def test_backup_unit_fills_its_state_directory(program, tmp_path):
    unit = parse_settings(re.sub(r"(?m)^\[.*", "", (DEPLOY / "pyraft-backup.service").read_text()))
    (folder := tmp_path / "backups").mkdir()
    replacements = {"/opt/pyraft/bin/pyraft": program, f"/var/lib/{unit['StateDirectory']}": folder}
    command = [replacements.get(word, word) for word in unit["ExecStart"].split()]

    with running(tmp_path, 1) as (server,):
        subprocess.run(command, env=environment(PYRAFT_SERVERS=server.clients), check=True)

    [file] = folder.iterdir()
    check_backup(file)


def test_no_example_lets_empty_members_found_a_cluster():
    assert [path.name for path in DEPLOY.iterdir() if "allow_new_cluster" in path.read_text().lower()] == []


def test_documented_search_of_the_journal_finds_why_a_member_did_not_start(tmp_path):
    [pattern] = re.findall(
        r"journalctl .*--grep '(.*)'", (PROJECT / "docs/operations/monitor.md").read_text()
    )
    (tmp_path / "pyraft.journal").write_bytes(b"the remains of an incomplete copy")
    options = ["--id", "n1", "--address", free_addresses(1)[0], "--clients", "127.0.0.1:0"]
    command = [sys.executable, "-m", "pyraft", "serve", tmp_path, *options]

    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=WAIT_TIMEOUT)

    assert done.returncode == 5 and re.search(pattern, done.stderr.splitlines()[-1])
    levels = [level for level in ("INFO", "WARNING", "ERROR") if re.search(pattern, f"12:00:00 {level} text")]
    assert levels == ["WARNING", "ERROR"]


def test_commented_join_setting_is_valid():
    text = (DEPLOY / "member").read_text()
    settings = parse_settings(text.replace("\nCLUSTER=", "\n#").replace("\n#CLUSTER=", "\nCLUSTER="))

    _, *arguments = expand_exec_start(settings)

    options = make_parser().parse_args(arguments)
    assert (options.members, options.join, options.advertise) == (
        None,
        "10.0.0.1:7000,10.0.0.2:7000",
        "10.0.0.4:7000",
    )


# Docker


def test_dockerfile_copies_existing_files_and_runs_pyraft():
    copied = re.findall(r"^COPY (?!--from)(.+) \S+$", IMAGE, re.MULTILINE)
    assert copied
    assert [name for names in copied for name in names.split() if not (PROJECT / name).exists()] == []
    assert 'ENTRYPOINT ["pyraft"]' in IMAGE
    user = re.search(r"^USER (\d+)$", IMAGE, re.MULTILINE)
    assert user is not None and int(user[1]) == POD["securityContext"]["runAsUser"]


def test_docker_example_mounts_the_directory_of_the_token_file():
    """A bind mount of the file itself would hide edits that replace the file, such as a revocation."""
    readme = (DEPLOY / "README.md").read_text()
    (target,) = re.findall(r'-v "\$PWD/[^:]+:([^:]+):ro"', readme)
    (tokens,) = re.findall(r"--tokens (/\S+)", readme)

    assert Path(tokens).parent == Path(target)


def test_docker_example_starts_three_members_and_founds_their_cluster():
    readme = (DEPLOY / "README.md").read_text()
    script = re.search(r"^\$ (start\(\) .*?^  })", readme, re.MULTILINE | re.DOTALL)[1]
    script = "\n".join(
        ['docker() { echo "$@"; }', script, *re.findall(r"^\$ (.*[ ]start\b.*)", readme, re.MULTILINE)]
    )

    output = subprocess.check_output(["sh", "-ec", script], text=True)

    runs = [make_parser().parse_args(line.split()) for line in re.findall("pyraft:local (.*)", output)]
    assert [options.id for options in runs] == ["n1", "n2", "n3"]
    assert f"docker exec n1 pyraft init {runs[0].directory}\n" in readme


# Kubernetes


def test_manifests_are_consistent():
    service = MANIFESTS["Service", SET["serviceName"]]["spec"]
    assert (service["clusterIP"], service["publishNotReadyAddresses"]) == ("None", True)
    assert SET["podManagementPolicy"] == "Parallel"
    labels = SET["template"]["metadata"]["labels"]
    ports = {port["name"]: port["containerPort"] for port in CONTAINER["ports"]}
    for (kind, _), item in MANIFESTS.items():
        if kind == "Service":
            assert item["spec"]["selector"] == labels
            assert all(ports[port["name"]] == port["port"] for port in item["spec"]["ports"])
        elif kind == "NetworkPolicy":
            assert item["spec"]["podSelector"]["matchLabels"] == labels
        else:
            assert item["spec"]["selector"]["matchLabels"] == labels
    assert {CONTAINER[probe]["httpGet"]["scheme"] for probe in CONTAINER if probe.endswith("Probe")} == {
        "HTTPS"
    }
    volumes = {volume["name"] for volume in POD["volumes"]}
    volumes |= {claim["metadata"]["name"] for claim in SET["volumeClaimTemplates"]}
    assert {mount["name"] for mount in CONTAINER["volumeMounts"]} == volumes


def test_pods_meet_the_restricted_security_level():
    pod, container = POD["securityContext"], CONTAINER["securityContext"]

    assert pod["seccompProfile"] == {"type": "RuntimeDefault"}
    assert pod["runAsNonRoot"] is True and pod["runAsUser"] != 0
    assert container == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    assert not {"hostNetwork", "hostPID", "hostIPC", "initContainers"} & set(POD)
    assert POD["containers"] == [CONTAINER] and not any("hostPort" in port for port in CONTAINER["ports"])
    assert all(set(volume) == {"name", "secret"} for volume in POD["volumes"])


def test_backup_pod_is_restricted_and_apart_from_the_members():
    [container] = BACKUP_POD["containers"]
    claim, authority = BACKUP_POD["volumes"]
    labels = BACKUP_JOB["spec"]["template"]["metadata"]["labels"]

    assert BACKUP_POD["securityContext"] == POD["securityContext"]
    assert (container["securityContext"], container["image"]) == (
        CONTAINER["securityContext"],
        CONTAINER["image"],
    )
    assert BACKUP_JOB["spec"]["selector"]["matchLabels"] == labels == BACKUP_CLAIM["metadata"]["labels"]
    assert labels["app"] != SET["template"]["metadata"]["labels"]["app"]
    assert claim["persistentVolumeClaim"]["claimName"] == BACKUP_CLAIM["metadata"]["name"]
    assert [item["key"] for item in authority["secret"]["items"]] == ["ca.pem"]  # not the members' secret
    assert [mount["name"] for mount in container["volumeMounts"]] == [claim["name"], authority["name"]]


def test_backup_pod_saves_a_file_that_founds_a_new_cluster(program, tokens, tmp_path):
    [container] = BACKUP_POD["containers"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    variables = {item["name"]: item.get("value") for item in container["env"]}
    assert variables == {
        "PYRAFT_SERVERS": "pyraft-clients:7100",
        "PYRAFT_CA": f"{mounts['ca']}/ca.pem",
        "PYRAFT_TOKEN": None,
    }
    (folder := tmp_path / "backups").mkdir()
    (authority := tmp_path / "ca.pem").write_bytes(Tls.from_secret(SECRET).ca)
    command = [program, *(folder if word == mounts["backups"] else word for word in container["args"])]
    members, clients = free_ports(2)
    variables = {
        "PYRAFT_SERVERS": f"127.0.0.1:{clients}",
        "PYRAFT_CA": str(authority),
        "PYRAFT_TOKEN": "secret",
    }

    @contextmanager
    def process(*command):
        with subprocess.Popen(command, env=environment(**variables), stderr=subprocess.DEVNULL) as started:
            try:
                yield
                started.terminate()
                assert started.wait(WAIT_TIMEOUT) == 0
            finally:
                started.kill()

    def member(name, *options):
        options += "--id", "n1", "--members", f"n1=127.0.0.1:{members}", "--clients", f"127.0.0.1:{clients}"
        credentials = "--tokens", tokens, "--secret-file", tokens.with_name("secret")
        return process(program, "serve", tmp_path / name, *options, *credentials)

    request = partial(send, "127.0.0.1", clients)
    with member("lost"):
        eventually(lambda: request("PUT", "/v1/keys/a", b"b") is not None, "the member accepts a write")
        with process(*command):
            saved = rb"pyraft_backup_timestamp_seconds\S* [1-9]"
            eventually(lambda: re.search(saved, request("GET", "/metrics") or b""), "the backup is reported")
    [file] = folder.iterdir()
    with member("new", "--set", "allow_new_cluster=false"):
        eventually(lambda: request("GET", "/v1/health") is not None, "the empty member is up")
        init = [program, "init", tmp_path / "new", "--from", file]
        subprocess.run(init, env=environment(), timeout=WAIT_TIMEOUT, check=True)
        eventually(lambda: request("GET", "/v1/keys/a") == b"b", "the new cluster has the key")


def test_size_is_changed_only_in_the_manifest():
    """The next ``kubectl apply`` would undo ``kubectl scale``, and stop the added voters."""
    pages = [PROJECT / "README.md", *DEPLOY.glob("*.*"), *(PROJECT / "docs").rglob("*.md")]
    texts = {page: " ".join(page.read_text(encoding="utf-8").split()) for page in pages}

    assert SET["replicas"] == len(parse_members(pod_environment("pyraft-0")["MEMBERS"]))
    assert "set `replicas` to 5 in `statefulset.yaml`" in texts[DEPLOY / "README.md"]
    advice = re.compile(r"(?<!Do not use `)(?<!undoes `)kubectl scale")
    assert [page.name for page, text in texts.items() if advice.search(text)] == []


def test_manifests_match_kubernetes_schema():
    validate = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate has 22 MB of schemas")

    for item in *MANIFESTS.values(), BACKUP_CLAIM, BACKUP_JOB:
        validate.validate(item, "1.30", strict=True)


def pod_environment(pod):
    """Return the environment variables that Kubernetes would set in ``pod``."""
    found = {}
    for item in CONTAINER["env"]:
        if "valueFrom" in item:
            field = item["valueFrom"]["fieldRef"]["fieldPath"]
            found[item["name"]] = {"metadata.name": pod, "metadata.namespace": "default"}[field]
        else:
            found[item["name"]] = re.sub(r"\$\((\w+)\)", lambda name: found[name[1]], item["value"])
    return found


def pod_options(pod, program):
    """Return the options with which ``pod`` would run ``pyraft serve``."""
    program.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    variables = {**pod_environment(pod), "PATH": f"{program.parent}{os.pathsep}{os.defpath}"}
    arguments = subprocess.check_output([*CONTAINER["command"], *CONTAINER["args"]], env=variables, text=True)
    return make_parser().parse_args(arguments.splitlines())


@pytest.mark.parametrize("pod", ["pyraft-0", "pyraft-3"])
def test_pod_listens_on_loopback_for_port_forward_and_sidecars(pod, program):
    options = pod_options(pod, program)

    assert (options.address, options.clients) == ("0.0.0.0:7000", "0.0.0.0:7100")
    advertised = options.advertise or parse_members(options.members)[pod]
    assert advertised == f"{pod}.pyraft.default.svc.cluster.local:7000"


@pytest.mark.nightly
def test_pod_that_may_not_found_a_cluster_stays_alive_and_is_not_ready(program, tokens, tmp_path):
    program.write_text(PROGRAM)
    members, clients = free_ports(2)
    script = (
        CONTAINER["args"][0]
        .replace("0.0.0.0:7000", f"127.0.0.1:{members}")
        .replace("0.0.0.0:7100", f"127.0.0.1:{clients}")
        .replace("/var/lib/pyraft", str(tmp_path))
        .replace("/etc/pyraft", str(tokens.parent))
        .replace(
            "--tokens", "--set allow_new_cluster=false --tokens"
        )  # Loopback stands in for the pod's name.
    )
    variables = pod_environment("pyraft-0") | {
        "MEMBERS": f"pyraft-0=127.0.0.1:{members}",
        "PATH": f"{program.parent}{os.pathsep}{os.defpath}",
    }

    def get(path):
        return send("127.0.0.1", clients, "GET", path)

    with subprocess.Popen([*CONTAINER["command"], script], env=environment(**variables)) as pod:
        try:
            eventually(lambda: b"pyraft init" in (get("/v1/status") or b""), "the pod says why it waits")
            assert get(CONTAINER["livenessProbe"]["httpGet"]["path"]) is not None
            assert get(CONTAINER["readinessProbe"]["httpGet"]["path"]) is None
        finally:
            pod.kill()


def test_pod_accepts_every_dns_name_of_its_services(program, tmp_path):
    services = [name for kind, name in MANIFESTS if kind == "Service"]
    suffixes = ["", ".default", ".default.svc", ".default.svc.cluster.local"]
    names = [name + suffix for name in [*services, "pyraft-0.pyraft"] for suffix in suffixes]
    hosts = pod_options("pyraft-0", program).host
    (address,) = free_addresses(1)

    with Server(
        tmp_path / "data",
        id="n1",
        address=address,
        clients="127.0.0.1:0",
        bootstrap={"n1": address},
        hosts=hosts,
    ) as server:

        def status(name):
            with closing(HTTPConnection(server.clients, timeout=WAIT_TIMEOUT)) as connection:
                connection.request("GET", "/v1/keys", headers={"Host": f"{name}:7100"})
                return connection.getresponse().status

        assert {name: status(name) for name in names} == dict.fromkeys(names, 200)
        assert status("pyraft-clients.example.org") == 421


def can_mount_hosts_file():
    """Return whether a process can mount a private /etc/hosts."""
    try:
        command = ["unshare", "--mount", "mount", "--bind", "/etc/hosts", "/etc/hosts"]
        return subprocess.run(command, capture_output=True).returncode == 0
    except OSError:
        return False


@pytest.mark.promise
@pytest.mark.skipif(not can_mount_hosts_file(), reason="requires root and mount namespaces")
def test_pod_command_bootstraps_cluster_and_second_pod_joins(program, tokens, tmp_path):
    members, clients = free_ports(2)
    addresses = {f"pyraft-{number}": f"127.0.0.{number + 2}" for number in range(2)}
    hosts = tmp_path / "hosts"
    hosts.write_text(
        "".join(f"{address} {pod}.pyraft.default.svc.cluster.local\n" for pod, address in addresses.items())
    )
    (script,) = CONTAINER["args"]
    pods = []

    def start(pod):
        replacements = {
            "0.0.0.0": addresses[pod],  # the pods share one network namespace here
            ":7000": f":{members}",
            ":7100": f":{clients}",
            "/var/lib/pyraft": str(tmp_path / pod),
            "/etc/pyraft": str(tokens.parent),
        }
        variables = pod_environment(pod)
        variables["MEMBERS"] = variables["MEMBERS"].split(",")[0]  # a single member starts faster
        command = script
        for old, new in replacements.items():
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
        pods.append(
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
        eventually(lambda: send(addresses[first], clients, "GET", "/v1/health") is not None, "the pod is up")
        init = [program, "init", tmp_path / first / "data"]
        subprocess.run(init, env=environment(), timeout=WAIT_TIMEOUT, check=True)
        key = "/v1/keys/color"
        eventually(
            lambda: send(addresses[first], clients, "PUT", key, b"red") is not None,
            "the first pod accepts a write",
        )
        start(last)
        eventually(lambda: send(addresses[last], clients, "GET", key) == b"red", "the second pod has the key")
    finally:
        for process in pods:
            process.terminate()
        for process in pods:
            process.wait(WAIT_TIMEOUT)


def test_a_stop_spares_the_children_and_outlasts_the_longest_stop_of_run():
    grace = inspect.signature(run).parameters["grace"].default
    member = 2 * Config().shutdown_grace + steps._STORE_SECONDS
    # The service gets ``grace``, and so does each of the two waits in Python's exit.
    longest = 2 * steps._TRANSFER_SECONDS + 3 * grace + member + 2 * steps._UNWIND_SECONDS
    assert "\nKillMode=mixed\n" in UNIT
    assert int(re.search(r"(?m)^TimeoutStopSec=(\d+)$", UNIT)[1]) > longest
    manifest = (DEPLOY / "statefulset.yaml").read_text()
    assert int(re.search(r"terminationGracePeriodSeconds: (\d+)", manifest)[1]) > longest
