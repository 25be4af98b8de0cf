"""Tests under uWSGI, which by default imports the application once and then forks without telling Python."""

import os
import shutil
import sys

import pytest

from pyraft import Client
from pyraft.server import Server
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.embedded import Site, kill_all

UWSGI = shutil.which("uwsgi", path=os.path.dirname(sys.executable))  # It must be built for this interpreter.

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(UWSGI is None, reason="uWSGI is not installed: pip install pyuwsgi"),
]

EMBED = 'pyraft.embed("data", id="n1", members={"n1": os.environ["MEMBER"]}, timeout=40, linger=0)'
APP = """
import json, os, threading, pyraft
client = {client}
{at_import}
flags, lock = client.mapping("flags/"), client.lock("lock")
threads = threading.active_count()

def app(environ, start_response):
    with lock:
        page = dict(colour=flags.get("colour"), threads_at_import=threads)
    start_response("200 OK", [])
    return [json.dumps(page).encode()]
"""
WARNING = "before uWSGI has forked"


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def running(site, client, *options, at_import=""):
    source = APP.format(client=client, at_import=at_import)
    return site.running(source, UWSGI, "--http-socket", site.address, *options, "--module")


def change_flag(site, address, colour):
    with Client(address, timeout=WAIT_TIMEOUT) as client:
        client.mapping("flags/")["colour"] = colour
    return site.wait_for(lambda page: page["colour"] == colour, "a worker sees the change")


@pytest.mark.parametrize("options", ["", "--processes 2", "--master --processes 2", "--master --lazy-apps"])
def test_workers_use_and_restart_an_embedded_member(site, options):
    with running(site, EMBED, *options.split()):
        page = change_flag(site, f"unix:{site.directory}/member.sock", "red")
        assert (page["threads_at_import"] == 1) == ("--processes" in options)

        kill_all(site.directory)
        change_flag(site, f"unix:{site.directory}/member.sock", "blue")
    assert WARNING not in (site.home / "web.log").read_text()


@pytest.mark.parametrize("is_used", [False, True])
def test_workers_use_a_client_from_import_time(site, is_used):
    # End the threads of the client that is used, because they could make a worker hang.
    use = "with pyraft.Client({!r}, timeout=40) as early: early.get('key').result()\n"
    use += "for thread in threading.enumerate()[1:]: thread.join()"
    members = {"n1": site.member}
    with Server(
        site.directory, id="n1", address=site.member, clients="127.0.0.1:0", bootstrap=members
    ) as server:
        client = f"pyraft.Client({server.clients!r}, timeout=40)"
        with running(site, client, "--master", at_import=use.format(server.clients) * is_used):
            assert change_flag(site, server.clients, "red")["threads_at_import"] == 1
    assert (site.home / "web.log").read_text().count(WARNING) == is_used
