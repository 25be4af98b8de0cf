"""What the dashboard shows of a large, an unusual or an outdated state, in a real browser."""

import hashlib
import json
import re
import time
from contextlib import ExitStack

import pytest

from pyraft import Client, ReloadableConfig
from pyraft.cli import main
from pyraft.server import AccessList, Server
from pyraft.server.gateway.overview import LeaderHistory
from pyraft.store._sessions.internals import StoreInternals
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader, running, send_http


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


def wait_for_title(browser, title):
    eventually(lambda: browser.look("document.title") == title, f"the title is {title}")


def broken_words(browser, pattern):
    """Return the visible texts that match ``pattern`` and span several lines. At least one text must match."""
    found = browser.look(
        f"""(() => {{
            const walker = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT), found = [];
            while (walker.nextNode()) for (const match of walker.currentNode.data.matchAll(/{pattern}/g)) {{
                const range = new Range();
                range.setStart(walker.currentNode, match.index);
                range.setEnd(walker.currentNode, match.index + match[0].length);
                found.push([match[0], range.getClientRects().length]);
            }}
            return found;
        }})()"""
    )
    assert any(lines for _, lines in found)
    return [text for text, lines in found if lines > 1]


def restore_with_held_locks(server, advance):
    """Restore a backup in which three clients with different TTLs hold a lock each. Return the sessions' IDs."""
    with ExitStack() as stack:
        for ttl in (600, 700, 800):
            client = stack.enter_context(Client(server.clients, ttl=ttl, timeout=WAIT_TIMEOUT))
            stack.enter_context(client.lock(f"lock/{ttl}"))
        backup = send_http(server, "GET", "/v1/backup").body
    assert send_http(server, "PUT", f"/v1/backup?advance={advance}", backup).status == 204
    assert send_http(server, "PUT", "/v1/keys/key", b"value").status == 204
    locks = StoreInternals(server._app.gateway.store).copy_locks()
    return [lock.holders[0].session for lock in locks.values()]


def test_a_json_parser_with_doubles_reads_every_integer_after_a_restore(server, connect, capsys):
    def exact(digits):
        assert float(digits) == int(digits) < 2**53
        return int(digits)

    placeholders = restore_with_held_locks(server, 2**52)
    client = connect()
    client.queue("queue").put(b"").result()
    with client.lock("new"):
        for path in (
            "status",
            "status?alone",
            "members",
            "keys",
            "export",
            "queues",
            "locks?limit=all",
            "locks",
        ):
            body = json.loads(send_http(server, "GET", f"/v1/{path}").body, parse_int=exact)
        holders = [lock["holders"][0]["session"] for lock in body["locks"]]
        assert holders == [*map(str, placeholders), client._context.session.id]
        for command in "status", "locks", "list", "get key", "put key new", "queue list":
            assert main([*command.split(), "--json", "--servers", server.clients]) == 0
            assert [json.loads(line, parse_int=exact) for line in capsys.readouterr().out.splitlines()]


@pytest.mark.parametrize("advance", [2**52, 2**61])
def test_long_numbers_are_exact_and_stay_on_one_line(server, browser, advance):
    ids = restore_with_held_locks(server, advance)
    (key,) = send_http(server, "GET", "/v1/keys").json["keys"]
    browser.open(f"http://{server.clients}/")

    assert [row[1] for row in section(browser, "Locks")[0]] == [f"session {id}" for id in ids]
    assert sorted(row[0] for row in section(browser, "Sessions")[0][:3]) == [*map(str, ids)]
    eventually(lambda: f"applied {server.raft.applied_index:,}" in browser.text(), "the index is exact")
    for view, text in ("overview", "up to date"), ("keys", str(key["revision"])):
        browser.look(f"location.hash = '{view}'")
        browser.wait_for(text)
        for width in (360, 600, 900, 1024, 1152, 1160, 1280, 1920):
            browser.set_width(width)
            assert broken_words(browser, r"[\d,]{16,}") == [], width
            assert browser.look("document.documentElement.scrollWidth") <= width


def test_names_that_differ_at_the_end_are_shown_whole(server, connect, browser):
    client, short = connect(), ["email-notifications-high", "email-notifications-low"]
    for name in short:
        client.queue(name).put(b"").result()
    browser.open(f"http://{server.clients}/")
    section(browser, "Queues")
    browser.set_width(1280)
    assert broken_words(browser, r"email\S+") == []

    client.queue("tenant/" * 25 + "last").put(b"").result()
    browser.wait_for("last")
    is_cut = "item => item.scrollHeight > item.clientHeight || item.scrollWidth > item.clientWidth"
    for width in (360, 1280):
        browser.set_width(width)
        assert not browser.look(f"[...document.querySelectorAll('#rest .data, #rest bdi')].some({is_cut})")


def test_the_longest_names_differ_in_every_table(server, connect, browser):
    client, names = connect(), ["x" * 500 + middle + "x" * 523 for middle in "ab"]
    holds = [client.lock(name).acquire().result() for name in names]
    for name in names:
        client.queue(name.upper()).put(b"").result()
    browser.set_width(360)
    browser.open(f"http://{server.clients}/")

    assert [row[0] for row in section(browser, "Locks")[0]] == names
    assert [row[0] for row in section(browser, "Queues")[0]] == [name.upper() for name in names]
    assert section(browser, "Sessions")[0][0][2].split() == names
    assert browser.look("document.documentElement.scrollWidth") <= 360
    assert len(holds) == 2
    browser.set_width(1280)


def test_a_note_stands_below_its_own_session_and_apart_from_the_next(server, connect, browser):
    clients, notes = [connect() for _ in range(4)], [b"", b"", b"n" * 300, b""]
    requests = []
    for client, note in zip(clients, notes, strict=True):
        requests.append(client.lock("report", note=note).acquire())
        requests[0].result()
        eventually(lambda: server._app.gateway.store.waiting("report") == len(requests) - 1)
    first, second, third = (f"session {client._context.session.id}" for client in clients[1:])
    browser.open(f"http://{server.clients}/")

    assert section(browser, "Locks")[0][0][2].split("\n") == [first, second, "n" * 200 + "…", third]
    for width in (360, 1280):
        browser.set_width(width)
        lines = "#rest section:nth-child(2) td:last-child :is(.muted, .data)"
        program = (
            f"[...document.querySelectorAll('{lines}')].map(item => item.getBoundingClientRect().toJSON())"
        )
        before, own, note, after = browser.look(program)
        gap = note["top"] - own["bottom"]
        assert gap + 4 < min(own["top"] - before["bottom"], after["top"] - note["bottom"])
    for request in requests:
        request.result().release().result()


def test_long_keys_that_differ_at_the_end_are_shown_whole(server, connect, browser):
    keys = ["tenant/" * 40 + end for end in ("high", "low")]
    connect().write(dict.fromkeys(keys, b"line\n" * 9)).result()
    browser.open(f"http://{server.clients}/#keys")
    browser.wait_for_texts("#keys button.data", keys)
    for width in (360, 1280):
        browser.set_width(width)
        program = (
            "[...document.querySelectorAll('#keys bdi')].map(item => item.scrollHeight > item.clientHeight)"
        )
        assert browser.look(program) == [False, True] * 2  # Only the values are cut.


def test_no_table_hides_a_long_session_id(server, connect, browser):
    restore_with_held_locks(server, 2**52)
    holder, waiter = connect(), connect()
    holder.queue("jobs").put(b"").result()
    with holder.lock("nightly-report", note=b"worker-1"):
        hold = waiter.lock("nightly-report", note=b"worker-2").acquire()
        browser.open(f"http://{server.clients}/")
        browser.wait_for("worker-2")
        for width in (320, 360, 414, 900, 1010, 1280):
            browser.set_width(width)
            is_cut = "item => item.scrollWidth > item.clientWidth"
            assert not browser.look(f"[...document.querySelectorAll('#rest section')].some({is_cut})"), width
    hold.result().release().result()


def test_blank_characters_in_names_are_escaped(server, connect, browser):
    names = {
        " a": r"\x20a",
        "a": "a",
        "a ": r"a\x20",
        "a  b": r"a\x20\x20b",
        "a b": "a b",
        "a\xa0b": r"a\xa0b",
        "a\ufe0f": r"a\u{fe0f}",
        "é 中": "é 中",
        "\u2800": r"\u{2800}",
        "\u3164": r"\u{3164}",
    }
    client = connect()
    client.write(dict.fromkeys(names, b"")).result()
    for name in names:
        client.queue(name).put(b"").result()
    browser.open(f"http://{server.clients}/")

    assert [row[0] for row in section(browser, "Queues")[0]] == [*names.values()]
    browser.click("a[href='#keys']")
    browser.wait_for_texts("#keys button.data", [*names.values()])


def test_a_selection_survives_changes_around_it(server, connect, browser):
    def select(selector, text):
        browser.look(
            f"""getSelection().selectAllChildren(
                [...document.querySelectorAll("{selector}")].find(item => item.textContent === "{text}"))"""
        )

    client = connect()
    for name in "abc":
        client.queue(name).put(b"").result()
    browser.open(f"http://{server.clients}/")
    before = section(browser, "Leaders")

    select("#rest bdi", "n1")
    eventually(lambda: section(browser, "Leaders") != before, "the duration changes")
    assert browser.look("String(getSelection())") == "n1"

    select("#rest bdi", "b")
    for name, count, order in ("b", 1, "bac"), ("d", 3, "dbac"), ("c", 3, "cdba"):
        for _ in range(count):
            client.queue(name).put(b"").result()
        browser.wait_for_texts("#rest section:nth-child(2) bdi", [*order])
        assert browser.look("String(getSelection())") == "b"
    assert [row[1] for row in section(browser, "Queues")[0]] == [f"{count} ready" for count in (4, 3, 2, 1)]


def test_keys_stay_and_can_be_searched_while_the_member_is_down(server, browser):
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        client.write({"colour": b"red", "size": b"9"}).result()
    browser.open(f"http://{server.clients}/#keys")
    browser.wait_for_texts("#keys .data", ["colour", "red", "size", "9"])

    server.stop()

    browser.wait_for("connection failed. Retrying. The keys below may be stale.")
    assert browser.texts("#keys .data") == ["colour", "red", "size", "9"]
    for prefix, texts in ("col", ["colour", "red"]), ("other", []), ("s", ["size", "9"]):
        browser.look(f"location.hash = 'keys?prefix={prefix}'")
        browser.wait_for_texts("#keys .data", texts)
        assert "Only the 2 keys loaded last could be searched" in browser.text()
    browser.look("location.hash = 'keys'")
    browser.wait_for_texts("#keys .data", ["colour", "red", "size", "9"])
    assert "Keys 1 to 2" in browser.text()


def test_every_text_has_enough_contrast_also_on_a_stale_page(server, browser):
    def check_both_views():
        for view, text in ("overview", "Throughput"), ("keys", "colour"):
            browser.look(f"location.hash = '{view}'")
            browser.wait_for(text)
            for is_dark in (True, False):
                browser.set_width(1280, is_dark)
                ratio, faintest = browser.lowest_contrast()
                assert ratio >= 4.5, (faintest, is_dark)

    sign = "getComputedStyle(document.querySelector('#health span')).color"
    assert send_http(server, "PUT", "/v1/keys/colour", b"\xff").status == 204
    browser.open(f"http://{server.clients}/")
    browser.wait_for("n1 is the leader")
    check_both_views()
    green = browser.look(sign)

    server.stop()

    browser.wait_for("No update from n1")
    browser.wait_for("Failed to read the keys")
    check_both_views()
    assert browser.look(sign) != green


def test_a_stale_page_of_keys_stays_if_another_page_cannot_be_loaded(server, browser):
    keys = [f"key/{number:02}" for number in range(60)]
    with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
        client.write(dict.fromkeys(keys, b"")).result()
    browser.open(f"http://{server.clients}/#keys")
    browser.wait_for_texts("#keys button.data", keys[:25])
    browser.look("document.querySelector('#next').click()")
    browser.wait_for_texts("#keys button.data", keys[25:50])
    server.stop()
    browser.wait_for("The keys below may be stale.")

    for button in "next", "previous":
        browser.look(f"find('#notice').textContent = '…'; find('#{button}').click()")
        browser.wait_for("Failed to read the keys")
        assert browser.texts("#keys button.data") == keys[25:50]
        assert "Keys 26 to 50" in browser.text()


def test_the_title_tells_an_election_from_a_lost_quorum(tmp_path, browser):
    with running(tmp_path) as servers:
        leader = agreed_leader(servers)
        viewed, third = (server for server in servers if server is not leader)
        browser.open(f"http://{viewed.clients}/")
        wait_for_title(browser, f"● {leader.raft.status().id} · pyraft")

        for follower in (viewed, third):  # Keep the election from ending.
            follower.raft.reload_config(ReloadableConfig(heartbeat_timeout=600, election_timeout=600))
        leader._transfer_leadership = lambda: None
        leader.stop()
        eventually(
            lambda: browser.look("document.title").endswith(("election · pyraft", "no leader · pyraft"))
        )
        assert browser.look("electionNotBefore > 0")
        browser.look("electionNotBefore += 3600000")  # A slow machine may have used up the time.
        wait_for_title(browser, "▲ election · pyraft")
        assert browser.texts("#health.ill h1 span") == ["▲"]
        browser.look("electionNotBefore = performance.now() - ELECTION_MILLISECONDS")
        wait_for_title(browser, "■ no leader · pyraft")
        third.stop()
        wait_for_title(browser, "■ no quorum · pyraft")
        assert browser.texts("#health.down h1 span") == ["■"]

        # The quorum returns after a long outage. Record the first update, whatever the speed of the machine.
        browser.look(
            """void new MutationObserver(() => {
                if (document.title.includes("no quorum")) return;
                window.afterOutage ??= [document.title, find("#figures div").className];
            }).observe(document.querySelector("title"), {childList: true})"""
        )
        status = third.raft.status()
        options = {"address": status.address, "config": config(600), "tls": False}
        with Server(tmp_path / status.id, id=status.id, clients="127.0.0.1:0", **options):
            assert eventually(lambda: browser.look("window.afterOutage")) == ["▲ election · pyraft", "ill"]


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
    browser.open(f"http://{server.clients}/")

    name, holder, _ = section(browser, "Locks")[0][0]
    assert name == r"a\u{202e}b\x0a" and holder.endswith(r"a\u{200b}b")
    assert section(browser, "Queues")[0][0][0] == r"q\x00"
    assert section(browser, "Sessions")[0][0][2].startswith(name)
    boxes = browser.look(
        """[...document.querySelectorAll("#rest bdi")].filter(item => item.textContent.length > 100)
            .map(item => [getComputedStyle(item.parentElement).overflow, item.parentElement.offsetHeight < 50])"""
    )
    assert boxes == [["hidden", True]] * 2
    assert len(holds) == 2


def test_the_title_is_healthy_only_while_updates_arrive(server, browser):
    browser.open(f"http://{server.clients}/")
    wait_for_title(browser, "● n1 · pyraft")
    with browser.hidden():
        wait_for_title(browser, "? paused · pyraft")
    wait_for_title(browser, "● n1 · pyraft")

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
    wait_for_title(browser, "? no update · pyraft")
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


@pytest.mark.nightly
@pytest.mark.parametrize("token", ["correct horse battery staple", "pässwört €"])
def test_the_form_accepts_every_token_that_the_server_does(tmp_path, browser, token):
    rights = AccessList([("ann", "read", hashlib.sha256(token.encode()).hexdigest())])
    with running(tmp_path, 1, rights=rights) as (server,):
        browser.open(f"http://{server.clients}/")
        browser.wait_for("requires a token")
        browser.type(f" {token} ")
        browser.press("Enter", 13)
        browser.wait_for("n1 is the leader")
