"""Run one scenario in new user, network, mount and PID namespaces.

This module is their first process. When it exits, the kernel ends all other processes, links and mounts.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
import traceback
from dataclasses import asdict
from pathlib import Path

from benchmarks import peers
from tests.e2e.faults import network
from tests.e2e.faults.network import UnavailableError
from tests.e2e.faults.scenarios import SCENARIOS, Result, Trial
from tests.support.project import PROJECT, environment

UNSHARE = ["unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"]
_UNAVAILABLE = 77


def isolated_environment() -> dict[str, str]:
    """Return an environment without the user's proxies and server settings."""
    given = environment(PATH=f"{os.environ['PATH']}:/usr/sbin:/sbin")
    return {name: value for name, value in given.items() if name.startswith(("PATH", "PYTHON", "LD_"))}


def check_namespaces() -> None:
    """Raise ``UnavailableError`` unless this user can create namespaces."""
    for tool in ("unshare", "nsenter", "mount", "ip"):
        if not shutil.which(tool, path=isolated_environment()["PATH"]):
            raise UnavailableError(f"{tool} was not found; this needs Linux, util-linux and iproute2")
    done = subprocess.run([*UNSHARE, "true"], env=isolated_environment(), capture_output=True, text=True)
    if done.returncode:
        raise UnavailableError(f"cannot create unprivileged namespaces: {done.stderr.strip()}")


def run(scenario: str, subject: str, folder: Path, rounds: int = 1) -> Result:
    """Run a scenario on a new cluster, whose logs go to ``folder``.

    Raises:
        UnavailableError: If the scenario cannot run on this machine or with this subject.
        AssertionError: If the clients' results are inconsistent, or the healed cluster does not recover.
    """
    check_namespaces()
    if subject == "etcd":
        _provide_etcd(scenario)
    folder.mkdir(exist_ok=True)
    command = [*UNSHARE, sys.executable, "-m", __name__, scenario, subject, str(folder), str(rounds)]
    with subprocess.Popen(
        command,
        cwd=PROJECT,
        env=isolated_environment(),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        output = process.stdout.read().strip()
    if process.returncode == _UNAVAILABLE:
        raise UnavailableError(output)
    assert process.returncode == 0, f"{output}\nlogs are in {folder}"
    return Result(**json.loads(output))


def _provide_etcd(scenario: str) -> None:
    if scenario == "hanging-fsm":
        raise UnavailableError("etcd has no custom state machine")
    if scenario == "no-dns":
        raise UnavailableError("etcd is configured with IP addresses")
    if not shutil.which("etcd"):
        try:
            peers.provide("etcd")
        except peers.MissingPeerError as error:
            raise UnavailableError(f"etcd is not on the PATH, and cannot be built: {error}") from error


def _exit(code: int, output: str) -> None:
    try:
        print(output, flush=True)
    finally:
        os._exit(code)


def _exit_with_parent() -> None:
    sys.stdin.read()
    os._exit(1)


def check_isolated() -> None:
    """Exit unless this process has new namespaces. Anywhere else, it would change the machine's own network."""
    if os.getpid() != 1 or Path("/proc/net/route").read_text().splitlines()[1:]:
        sys.exit("not in new namespaces; run make faults instead")


def _main(scenario: str, subject: str, folder: str, rounds: str) -> None:
    check_isolated()
    threading.excepthook = lambda failure: _exit(1, "".join(traceback.format_exception(failure.exc_value)))
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    try:
        network.create()
        trial = Trial(subject, Path(folder), int(rounds))
        SCENARIOS[scenario].run(trial)
        _exit(0, json.dumps(asdict(trial.finish())))
    except UnavailableError as error:
        _exit(_UNAVAILABLE, str(error))
    except BaseException:
        _exit(1, traceback.format_exc())


if __name__ == "__main__":
    _main(*sys.argv[1:])
