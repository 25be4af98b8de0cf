"""The code of docs/how-to/add-a-class-to-a-web-site.md, under ``pyraft serve`` and gunicorn."""

import os
import re
import shutil
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlencode
from uuid import uuid4

import pytest

from pyraft import Client
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import send_http
from tests.support.ports import free_addresses, free_ports
from tests.support.serve_processes import Process, find_leader, is_ready, pyraft, pyraft_process, settled
from tests.support.web_page import DEVELOP
from tests.support.workers import edit, environment

pytestmark = pytest.mark.nightly

SENT = {302, 303}


def kill(process):
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture
def spawn(site, request):
    def start(script):
        process = subprocess.Popen(["sh", "-ec", script], env=environment(Path.cwd()), start_new_session=True)
        request.addfinalizer(lambda: kill(process))
        return process

    return start


def test_ctrl_c_and_an_edited_rule_in_development(site, spawn, capfd):
    member, clients = free_addresses(2)
    script = DEVELOP.replace("127.0.0.1:7000", member).replace("127.0.0.1:7100", clients)
    script = script.replace("pyraft serve", "exec python -m pyraft serve")
    process, key = spawn(script), uuid4()
    with Client(clients, timeout=WAIT_TIMEOUT) as site.cluster.client:
        assert site.submit(1, key, site.seats.Seats.hold, "a1", "ann") == 1
        process.send_signal(signal.SIGINT)
        process.wait(WAIT_TIMEOUT)
        edit(Path("seats.py"), "return len(", "return 10 * len(")
        assert spawn(script).wait(WAIT_TIMEOUT) != 0
        assert "the source of 'hold' has changed" in capfd.readouterr().err

    shutil.rmtree("dev-data")
    spawn(script)
    with Client(clients, timeout=WAIT_TIMEOUT) as site.cluster.client:
        assert site.submit(1, uuid4(), site.seats.Seats.hold, "a1", "ann") == 10


GEVENT_WORKER = """
import os, signal, sys
import cluster, seats

member = int(sys.argv[1])
cluster.client.call(seats.Seats.taken).result()
if os.fork():
    sys.exit(bool(os.wait()[1]))
import gevent.monkey
gevent.monkey.patch_all()
from tests.support.clusters import eventually

def failure(timeout):
    return cluster.client.with_timeout(timeout).call(seats.Seats.taken).exception()

eventually(lambda: not failure(5), "the worker is served")
os.kill(member, signal.SIGSTOP)
assert all(each.get() for each in [gevent.spawn(failure, 0.3) for _ in range(5)])
eventually(lambda: "not sent" in str(failure(0.3)), "calls fail at once")
os.kill(member, signal.SIGCONT)
eventually(lambda: not failure(5), "the worker has recovered")
"""


def test_worker_that_gevent_patches_after_a_preloading_fork_recovers_from_an_outage(site, tmp_path):
    pytest.importorskip("gevent")
    peer, clients = free_ports(2)
    member = Process(tmp_path, "n1", clients, {"n1": peer})
    member.command.append("--fsm=seats:Seats")
    with settled([member]):
        done = subprocess.run(
            [sys.executable, "-c", GEVENT_WORKER, str(member.process.pid)],
            env=environment(tmp_path) | {"PYRAFT_SERVERS": member.clients},
            capture_output=True,
            text=True,
            timeout=4 * WAIT_TIMEOUT,
        )
    assert done.returncode == 0, done.stderr


def render_key(web):
    """Return the key in a newly rendered form, or None if the web server is down."""
    with suppress(OSError):
        return re.search('name="key" value="(.*)"', send_http(web, "GET", "/").body.decode())[1]


def post(web, form):
    return send_http(
        web, "POST", "/hold", urlencode(form), Content_Type="application/x-www-form-urlencoded"
    ).status


def send(web, form):
    """Reload after each 503. If the form ran twice, its seat would be taken, which gives 409."""
    return eventually(
        lambda: (status := post(web, form)) != 503 and status, "an answer", 2 * WAIT_TIMEOUT, 0.1
    )


def test_each_form_reaches_both_frameworks_and_runs_once(site, spawn, tmp_path):
    peers = {f"n{number}": port for number, port in enumerate(free_ports(3), 1)}
    members = [Process(tmp_path, id, free_ports(1)[0], peers) for id in peers]
    for member in members:
        member.command += ["--fsm=seats:Seats", "--hold-migrations"]
    servers, forms = ",".join(member.clients for member in members), []
    webs = [SimpleNamespace(name=name, clients=free_addresses(1)[0]) for name in ("flask", "django")]

    def start_web_servers():
        for web in webs:
            options = f"--preload --timeout 100 --bind {web.clients} {web.name}_site:app"
            web.process = spawn(f"export PYRAFT_SERVERS={servers}; exec python -m gunicorn {options}")
        eventually(lambda: all(map(render_key, webs)), "the web servers respond")

    def new_form():
        forms.append({"key": render_key(webs[len(forms) % 2]), "seat": str(len(forms))})
        return forms[-1]

    def send_forms_during(event):
        sent = [pool.submit(send, web, form) for form in [new_form() for _ in range(25)] for web in webs]
        sent[10].result()
        event()
        assert {each.result() for each in sent} <= SENT

    def start(*stopped):
        for member in stopped:
            member.start()
        eventually(lambda: all(map(is_ready, members)), "all members are ready", pause=0.1)

    edit(Path("seats.py"), "if seat in self.holders", "if 1 / len(seat) and seat in self.holders")  # A bug.
    with settled(members), ThreadPoolExecutor(2) as pool:
        start_web_servers()
        leader = eventually(lambda: find_leader(members), "there is a leader")
        send_forms_during(leader.kill)
        assert [send(web, {"key": uuid4(), "seat": "0"}) for web in webs] == [409, 409]
        assert [send(web, forms[0] | {"seat": "other"}) for web in webs] == [409, 409]
        assert [send(web, {"key": uuid4(), "seat": ""}) for web in webs] == [500, 500]

        # The second member goes silent. Only the first form of the outage may take effect.
        (silent := members[members.index(leader) - 1]).freeze()
        assert list(pool.map(post, webs, [new_form()] * 2)) == [503, 503]
        for web in webs * 10:
            assert post(web, {"key": render_key(web), "seat": uuid4()}) == 503
        silent.thaw()
        start(leader)

        pyraft("backup", "seats.backup", "--timeout", WAIT_TIMEOUT, servers=members)
        pyraft_process("check", "seats.backup", "--fsm", "seats2:Seats", "--strict")
        for member in members:
            send_forms_during(member.process.terminate)
            member.process.communicate(timeout=WAIT_TIMEOUT)
            member.command[member.command.index("--fsm=seats:Seats")] = "--fsm=seats2:Seats"
            start(member)
        send_forms_during(lambda: pyraft("migrate", "--timeout", WAIT_TIMEOUT, servers=members))
        for web in webs:
            kill(web.process)
            edit(Path(f"{web.name}_views.py"), "from seats ", "from seats2 ")
        start_web_servers()

        with Client(servers, timeout=WAIT_TIMEOUT) as client:
            taken = set(client.call(site.seats2.Seats.taken).result())
        assert taken | {"25"} == {form["seat"] for form in forms}  # That form has had only a 503.
        assert {send(web, form) for form in forms for web in webs} <= SENT
        assert [send(web, {"key": uuid4(), "seat": "0"}) for web in webs] == [409, 409]
        assert "3 of 3" in pyraft("verify", "--timeout", WAIT_TIMEOUT, servers=members)
