"""Tests of ``pyraft.embed`` under gunicorn and uvicorn with several workers."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.embedded import ROOT, STATE, Site, kill_all, pid_of, starts, wait_until_gone
from tests.support.markdown import blocks_of
from tests.support.tokens import write_secret

pytestmark = pytest.mark.slow

EMBED = """
import os, pyraft
def embed(fsm):
    return pyraft.embed(
        "data", id="n1", members={"n1": os.environ["MEMBER"]}, fsm=fsm, timeout=40, linger=float(os.environ["LINGER"])
    )
"""

COUNTER_APP = """
from flask import Flask
from state import Counter
client, app = embed("state:Counter"), Flask(__name__)

@app.get("/<int:amount>")
def add(amount):
    total, version = client.call(Counter.add, amount).result(), client.call(Counter.version).result()
    return {"total": total, "version": version, "pid": os.getpid(), "master": os.getppid()}
"""

STORE_APP = """
from flask import Flask
client, app = embed(None), Flask(__name__)
flags, lock = client.mapping("flags/"), client.lock("lock")
flags["colour"] = "red"

@app.get("/<int:amount>")
def add(amount):
    with lock:
        return {"total": client.add("n", amount).result(), "colour": flags["colour"], "pid": os.getpid()}
"""

# The member imports this module too, because it defines the state machine.
ASGI_APP = (
    STATE.format(version="1")
    + """
import json
client = embed(Counter)

async def app(scope, receive, send):
    total = await client.call(Counter.add, int(scope["path"][1:]))
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": json.dumps({"total": total, "pid": os.getpid()}).encode()})
"""
)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.nightly
def test_gunicorn_workers_share_a_member_across_a_kill_hup_and_usr2(site):
    state = site.home / "state.py"
    state.write_text(STATE.format(version="1"))
    command = ["gunicorn", "--workers", "4", "--timeout", "100", "--bind", site.address]
    with site.running(EMBED + COUNTER_APP, *command, linger=600) as master:
        assert site.get(1)["total"] == 1
        member, worker = pid_of(site.directory, "member"), site.get()["pid"]
        os.kill(worker, signal.SIGKILL)
        assert site.wait_for(lambda page: page["pid"] != worker, "another worker responds")["total"] == 1
        assert (pid_of(site.directory, "member"), starts(site.directory)) == (member, 1)

        (site.home / "new.py").write_text(STATE.format(version="22"))
        (site.home / "new.py").replace(state)
        master.send_signal(signal.SIGHUP)
        assert site.wait_for(lambda page: page["version"] == "22", "HUP loads the new code")["total"] == 1
        assert starts(site.directory) == 2

        master.send_signal(signal.SIGUSR2)
        successor = site.wait_for(lambda page: page["master"] != master.pid, "the new master responds")[
            "master"
        ]
        master.terminate()
        master.wait(WAIT_TIMEOUT)
        assert (site.get(1)["total"], starts(site.directory)) == (2, 2)

        os.killpg(os.getpgid(successor), signal.SIGKILL)
        eventually(lambda: is_free(site.address), "no process holds gunicorn's listening socket")
        pid_of(site.directory, "member")


def test_hup_with_preload_says_why_new_code_has_no_effect(site):
    state = site.home / "state.py"
    state.write_text(STATE.format(version="1"))
    command = ["gunicorn", "--preload", "--timeout", "100", "--bind", site.address]
    with site.running(EMBED + COUNTER_APP, *command) as master:
        state.write_text(STATE.format(version="22"))
        master.send_signal(signal.SIGHUP)

        log = site.home / "web.log"
        page = site.wait_for(lambda page: "state.py has changed, but" in log.read_text(), "a worker warns")
        assert (page["version"], starts(site.directory)) == ("1", 1)


def is_free(address):
    host, port = address.split(":")
    with suppress(OSError), socket.create_server((host, int(port))):
        return True
    return False


PATCH = "from gevent import monkey\nmonkey.patch_all()\n"


@pytest.mark.parametrize(
    ("options", "prelude"),
    [
        (["-k", "gevent"], ""),
        (["-k", "gevent", "--preload"], ""),
        (["-k", "gevent", "--preload"], PATCH),
    ],
    ids=["gevent", "gevent patches after preload", "gevent patches before preload"],
)
def test_gunicorn_worker_uses_a_client_lock_and_mapping_from_import_time(site, options, prelude):
    command = ["gunicorn", "--workers", "2", "--timeout", "100", "--bind", site.address, *options]
    with site.running(prelude + EMBED + STORE_APP, *command) as master:
        pages = [site.get(1) for _ in range(5)]
        assert [(page["total"], page["colour"]) for page in pages] == [(n, "red") for n in range(1, 6)]

        kill_all(site.directory)
        assert site.get(1)["total"] == 6

        os.killpg(master.pid, signal.SIGKILL)
        wait_until_gone(site.directory)
        assert "Traceback" not in (site.home / "web.log").read_text()


@pytest.mark.nightly
def test_uvicorn_workers_share_a_member_whose_state_machine_is_in_the_application_module(site):
    host, port = site.address.split(":")
    command = ["uvicorn", "--workers", "3", "--lifespan", "off", "--host", host, "--port", port]
    with site.running(EMBED + ASGI_APP, *command) as master:
        assert [site.get(1)["total"] for _ in range(5)] == [1, 2, 3, 4, 5]

        master.terminate()
        master.wait(WAIT_TIMEOUT)
        wait_until_gone(site.directory)


def test_gunicorn_deploys_and_rolls_back_through_a_symlink(site):
    current, source = site.home / "current", EMBED.replace('"data"', 'os.environ["DATA"]') + COUNTER_APP
    for version in "12":
        (site.home / version).mkdir()
        (site.home / version / "state.py").write_text(STATE.format(version=version))
        (site.home / version / "run.py").symlink_to(site.home / "run.py")
    current.symlink_to("1")
    command = ["gunicorn", "--chdir", str(current), "--timeout", "100", "--bind", site.address]
    with site.running(source, *command, linger=600) as master:
        for total, (version, reload) in enumerate([("2", signal.SIGUSR2), ("1", signal.SIGHUP)], 1):
            assert site.get(1)["total"] == total
            current.unlink()
            current.symlink_to(version)
            master.send_signal(reload)
            site.wait_for(lambda page: page["version"] == version, f"release {version} serves")  # noqa: B023


@pytest.mark.nightly
def test_commands_of_the_reference_page_deploy_and_go_back(site):
    page = (ROOT / "docs" / "reference" / "embed.md").read_text(encoding="utf-8")
    blocks = [block.code for block in blocks_of(page, "page") if "/srv/myapp" in block.code]
    start, deploy = (code.replace("/srv/myapp", str(site.home)) for code in blocks)
    source = EMBED.replace('"data"', 'os.environ["DATA"]') + COUNTER_APP
    for version in "12":
        release = site.home / "releases" / version
        release.mkdir(parents=True)
        (release / "state.py").write_text(STATE.format(version=version))
        (release / "web.py").write_text(source)
        (release / "gunicorn.conf.py").touch()
    (site.home / "current").symlink_to("releases/1")
    command = [*start.removesuffix("web:app\n").split(), "--timeout", "100", "--bind", site.address]
    with site.running(source, *command, linger=600):
        assert site.get(1)["version"] == "1"

        subprocess.run(["sh", "-ec", deploy], check=True)
        assert site.wait_for(lambda page: page["version"] == "2", "release 2 serves")["total"] == 1

        subprocess.run(["sh", "-ec", deploy.replace("releases/2", "releases/1")], check=True)
        assert site.wait_for(lambda page: page["version"] == "1", "release 1 serves")["total"] == 1


@pytest.mark.parametrize("options", ["", ", fsm='state:Counter'"], ids=["store", "fsm"])
def test_recipe_of_the_reference_page_serves_across_a_killed_member(tmp_path, options):
    site = Site(tmp_path, probe="")
    write_secret(tmp_path)
    page = (ROOT / "docs" / "reference" / "embed.md").read_text(encoding="utf-8")
    page = page.replace("/etc/myapp", str(tmp_path))
    hook, source, start, *_ = (
        each.code for each in blocks_of(page.replace("/var/lib/myapp", str(site.directory)), "")
    )
    hook = hook.replace("members=members", f"members={{'n1': {site.member!r}}}{options}")
    (site.home / "gunicorn.conf.py").write_text(hook)
    (site.home / "state.py").write_text(STATE.format(version="1"))
    with site.running(source, *start.split()[:-1], "--bind", site.address):
        before = site.wait_for(lambda page: "visits" in page, "the site counts")["visits"]
        kill_all(site.directory)
        assert site.wait_for(lambda page: "visits" in page, "the member is back")["visits"] > before


@pytest.mark.nightly
def test_command_of_the_reference_page_replaces_the_embedded_member(tmp_path):
    site = Site(tmp_path, probe="")
    write_secret(tmp_path)
    page = (ROOT / "docs" / "reference" / "embed.md").read_text(encoding="utf-8")
    page = page.replace("/etc/myapp", str(tmp_path))
    hook, source, start, *_, serve = (
        each.code for each in blocks_of(page.replace("/var/lib/myapp", str(site.directory)), "")
    )
    gunicorn = source, *start.split()[:-1], "--bind", site.address
    (site.home / "gunicorn.conf.py").write_text(hook.replace("=members", f"={{'n1': {site.member!r}}}"))
    with site.running(*gunicorn):
        before = site.wait_for(lambda page: "visits" in page, "the site counts")["visits"]
    wait_until_gone(site.directory)

    (site.home / "gunicorn.conf.py").write_text("")
    command = [
        sys.executable,
        "-m",
        *serve.replace("\\", "").split()[:-1],
        f"n1={site.member}",
        "--until-eof",
    ]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE), site.running(*gunicorn):
        assert site.wait_for(lambda page: "visits" in page, "the service responds")["visits"] > before
