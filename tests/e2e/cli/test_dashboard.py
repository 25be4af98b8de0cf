"""A test that browses the dashboard in Chromium while the processes of a cluster are killed."""

import pytest

from pyraft import Client
from tests.support.browser import running_browser
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.prices import SqlCents, deployed
from tests.support.serve_processes import find_leader, is_ready

KEYS = "#keys td:first-child"
STALE = "may be stale"


@pytest.fixture
def browser(tmp_path_factory):
    with running_browser(tmp_path_factory.mktemp("browser")) as browser:
        yield browser


@pytest.mark.nightly
def test_browsing_continues_after_the_leader_is_killed_and_after_the_quorum_is_lost(browser, servers):
    def open_view(name):
        browser.click(f"a[href='#{name}']")

    def put(keys):
        with Client([server.clients for server in servers], timeout=WAIT_TIMEOUT) as client:
            for future in [client.put(key, b"value") for key in keys]:
                future.result()

    keys = [f"config/{number:02}" for number in range(41)]
    eventually(lambda: all(map(is_ready, servers)), "all members are ready")
    put(keys[:-1])
    leader = eventually(lambda: find_leader(servers), "a member leads")
    viewed, third = (server for server in servers if server is not leader)
    browser.open(f"http://{viewed.clients}/")
    browser.wait_for("1 more voter may fail")
    browser.wait_for(leader.clients)
    open_view("keys")
    browser.wait_for_texts(KEYS, keys[:25])

    leader.kill()

    def turn_page():
        # A mouse click could miss, because the button moves when the banner above it reports the failure.
        browser.look("document.querySelector('#next').click()")
        return browser.texts(KEYS) == keys[25:-1]

    eventually(turn_page, "the second page is shown")
    put(keys[-1:])
    browser.wait_for_texts(KEYS, keys[25:])
    eventually(lambda: STALE not in browser.text(), "the new leader confirms the reads")
    open_view("overview")
    browser.wait_for("no more voters may fail")
    browser.wait_for("entries behind")
    (row,) = (text for text in browser.texts("#members tbody tr") if leader.clients in text)
    assert "unreachable" in row
    assert "up to date" not in row

    third.kill()

    browser.wait_for("No quorum: 1 of 3 voters")
    assert browser.text().count("unknown without a leader") == 3
    open_view("keys")
    browser.wait_for(STALE)
    browser.wait_for_texts(KEYS, keys[:25])
    assert "No quorum" in browser.text()

    leader.start()

    eventually(lambda: STALE not in browser.text(), "the quorum is restored")
    browser.wait_for_texts(KEYS, keys[:25])

    viewed.kill()

    browser.wait_for("Failed to read the keys: connection failed")
    browser.wait_for("Switch to")


@pytest.mark.nightly
def test_a_held_migration_and_the_class_version_are_shown(browser, tmp_path):
    with deployed(tmp_path, SqlCents, store=True, hold_migrations=True) as ([server], _):
        browser.open(f"http://{server.clients}/")
        browser.wait_for("from class version 1 to 2 is held by n1")
        browser.wait_for("0 B in the key-value store")
        server.client().migrate().result()
        eventually(lambda: "is held" not in browser.text(), "the warning disappears")
        assert browser.texts("#figures dd.status")[browser.texts("#figures dt").index("Class version")] == "2"
