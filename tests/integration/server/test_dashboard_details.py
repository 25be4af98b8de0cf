"""What the dashboard shows of a large, an unusual or an outdated state, in a real browser."""

import hashlib
import re
import time
from contextlib import ExitStack

import pytest

from pyraft import Client
from pyraft.server import AccessList
from pyraft.server.gateway.overview import LeaderHistory
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import agreed_leader, running


@pytest.fixture
def server(tmp_path):
    with running(tmp_path, 1) as (server,):
        yield server


@pytest.fixture
def connect(server):
    with ExitStack() as stack:
        yield lambda: stack.enter_context(Client(server.clients, ttl=600, timeout=WAIT_TIMEOUT))


def section(browser, title):
    """Return the cells of each row of a table, and the note below it."""
    program = f"""(found => found && [
        [...found.querySelectorAll("tbody tr")].map(row => [...row.cells].map(cell => cell.innerText)),
        found.querySelector("table + div")?.innerText ?? "",
    ])([...document.querySelectorAll("#rest section")].find(each => each.firstChild.innerText === "{title}"))"""
    return eventually(lambda: browser.look(program), f"the page shows {title}")


def test_tables_show_their_most_important_rows_and_count_the_others(server, connect, browser, monkeypatch):
    idle = [connect() for _ in range(3)]
    for client in idle:
        client.put("key", b"").result()
    holder = connect()
    futures = [holder.lock(f"lock/{number:03}").acquire() for number in range(120)]
    futures += [holder.queue(f"queue/{number:02}").put(b"") for number in range(60)]
    futures += [holder.queue("queue/long").put(b"") for _ in range(300)]
    for future in futures:
        future.result()
    waiter = holder.lock("lock/119").acquire()
    eventually(lambda: server._app.gateway.store.waiting("lock/119"))
    browser.open(f"http://{server.clients}/")

    (locks, locks_note), (queues, queues_note) = section(browser, "Locks"), section(browser, "Queues")
    assert (len(locks), locks[0][0], locks[1][0]) == (50, "lock/119", "lock/000")
    assert (len(queues), queues[0][:2]) == (50, ["queue/long", "300 ready"])
    assert locks_note.startswith("and 70 more") and queues_note.startswith("and 11 more")
    assert section(browser, "Sessions")[1] == ""

    monkeypatch.setattr("pyraft.server.gateway.overview._MAX_ROWS", 2)
    eventually(lambda: section(browser, "Sessions")[1].startswith("and 2 more"))
    busiest, oldest = section(browser, "Sessions")[0]
    assert busiest[2].split("\n") == [*(f"lock/{number:03}" for number in range(10)), "and 110 more"]
    assert oldest[::2] == [str(idle[0]._context.session.id), "none"]
    futures[119].result().release().result()
    waiter.result()


def test_names_and_notes_are_escaped_and_clipped(server, connect, browser):
    client, tall = connect(), "z" + "\u0301" * 150
    holds = [client.lock(name, note="a\u200bb".encode()).acquire().result() for name in ("a\u202eb\n", tall)]
    client.queue("q\0").put(b"").result()
    client.queue("w" * 1000).put(b"").result()
    browser.open(f"http://{server.clients}/")

    name, holder, _ = section(browser, "Locks")[0][0]
    assert name == r"a\u{202e}b\x0a" and holder.startswith(r"a\u{200b}b")
    assert section(browser, "Queues")[0][0][0] == r"q\x00"
    assert section(browser, "Sessions")[0][0][2].startswith(name)
    boxes = browser.look(
        """[...document.querySelectorAll("#rest bdi")].filter(item => item.textContent.length > 100)
            .map(item => [getComputedStyle(item.parentElement).overflow, item.parentElement.offsetHeight < 50])"""
    )
    assert boxes == [["hidden", True]] * 3
    assert len(holds) == 2


def test_the_title_is_healthy_only_while_updates_arrive(server, browser):
    def wait_for_title(title):
        eventually(lambda: browser.look("document.title") == title, f"the title is {title}")

    browser.open(f"http://{server.clients}/")
    wait_for_title("● n1 · pyraft")
    with browser.hidden():
        wait_for_title("? paused · pyraft")
    wait_for_title("● n1 · pyraft")

    # The clock then jumps, as if the page noticed the silence only an hour after the last update.
    shown = browser.look(
        """new Promise(resolve => {
            const handle = handleEvent, RealDate = Date;
            handleEvent = (event) => {
                const before = new Date().toLocaleTimeString();
                handle(event);
                resolve([before, new Date().toLocaleTimeString()]);
                handleEvent = () => {};
                Date = class extends RealDate {
                    constructor(time = Date.now()) { super(time); }
                    static now() { return RealDate.now() + 3600000; }
                };
            };
        })"""
    )
    server.stop()
    wait_for_title("? no update · pyraft")
    assert re.search(r"No update from n1 since (.*?) \(", browser.text())[1] in shown


def test_the_history_of_leaders_is_the_viewed_members_own(tmp_path, browser):
    with running(tmp_path) as servers:
        first = agreed_leader(servers)
        second, viewed = (server for server in servers if server is not first)
        # A member that has restarted knows none of the earlier leaders.
        overview = second._app.gateway.overview
        overview._leaders.close()
        overview._leaders = LeaderHistory(second.raft, overview._runtime)
        own = viewed._app.gateway.overview._leaders
        own._periods.extendleft(
            [own._periods[0]._replace(leader="earlier", since=time.monotonic() - 1e4)] * 2
        )
        own.count += 30
        first.raft.leadership_transfer(second.raft.status().id).result(WAIT_TIMEOUT)
        browser.open(f"http://{viewed.clients}/")
        browser.wait_for(f"{second.raft.status().id} is the leader")
        browser.wait_for(f"{second.raft.status().id} has been the leader")

        rows, note = section(browser, "Leaders")
        assert [row[0] for row in rows] == [entry["leader"] or "none" for entry in own.entries()]
        assert rows[-1][0] == "earlier" and note.startswith("and 28 more")


def test_a_new_key_and_a_new_value_keep_the_focus_and_the_scroll_position(server, connect, browser):
    client, lines = connect(), b"line\n" * 200
    client.write({"b": lines, "c": b""}).result()
    browser.open(f"http://{server.clients}/#keys")
    browser.wait_for_texts("#keys button.data", ["b", "c"])
    browser.click("#keys button.data")
    eventually(lambda: browser.look("document.querySelector('div.open')?.scrollHeight > 2000"))
    browser.look("document.querySelector('div.open').scrollTop = 500")

    client.write({"a": b"", "b": lines + b"changed"}).result()

    browser.wait_for_texts("#keys button.data", ["a", "b", "c"])
    browser.wait_for("changed")
    assert browser.look("document.activeElement.innerText") == "b"
    assert browser.look("document.querySelector('div.open').scrollTop") == 500


@pytest.mark.parametrize("token", ["correct horse battery staple", "pässwört €"])
def test_the_form_accepts_every_token_that_the_server_does(tmp_path, browser, token):
    rights = AccessList([("ann", "read", hashlib.sha256(token.encode()).hexdigest())])
    with running(tmp_path, 1, rights=rights) as (server,):
        browser.open(f"http://{server.clients}/")
        browser.wait_for("requires a token")
        browser.type(f" {token} ")
        browser.press("Enter", 13)
        browser.wait_for("n1 is the leader")
