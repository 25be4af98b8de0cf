"""Tests for the dashboard's key browser, and for the truncated key listing that it reads."""

import hashlib
from base64 import b64decode

import pytest

from pyraft.server import AccessList
from pyraft.server.http.routes import _ROUTES
from pyraft.store import commands
from tests.support.clusters import WAIT_TIMEOUT, Recorder, eventually
from tests.support.http_clusters import running, send_http

KEYS, VALUES = "#keys td:nth-child(1)", "#keys td:nth-child(2) .data"
MARKUP = "<img src=x onerror=\"document.title='gone'\"></td><script>alert(1)</script>"
PAGED = [f"page/{number:02} &+#%/../é" for number in range(60)]
HUGE = ("€" * 900_000).encode()


def write(server, values):
    server.raft.wait_for_leader(WAIT_TIMEOUT)
    server.raft.apply(commands.write(values)).result(WAIT_TIMEOUT)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("server"), 1) as (server,):
        write(server, dict.fromkeys(PAGED, b"value"))
        write(server, {"huge/1": HUGE})
        write(server, {"huge/2": b"\xff" * 2_000_000, "huge/3": b"small"})
        yield server


def change_listing(monkeypatch, **fields):
    monkeypatch.setitem(_ROUTES["keys"], "GET", _ROUTES["keys"]["GET"]._replace(**fields))


def test_truncated_listing_reports_sizes_and_does_not_split_a_character(server):
    text, binary, small = send_http(server, "GET", "/v1/keys?prefix=huge/&truncate=8").json["keys"]

    assert (text["value"], text["size"]) == ("€€", len(HUGE))
    assert (b64decode(binary["value_base64"]), binary["size"]) == (b"\xff" * 8, 2_000_000)
    assert (small["value"], small["size"]) == ("small", 5)


def test_truncated_listing_is_limited_in_size(server):
    page = send_http(server, "GET", "/v1/keys?prefix=huge/&truncate=1048576").json

    assert ([entry["key"] for entry in page["keys"]], page["after"]) == (["huge/1"], "huge/1")


@pytest.mark.parametrize("value", ["-1", "1048577", "some", ""])
def test_invalid_truncation_is_rejected(server, value):
    response = send_http(server, "GET", f"/v1/keys?truncate={value}")

    assert (response.status, "truncate" in response.json["error"]) == (400, True)


def test_search_pages_through_the_keys_with_a_prefix(server, browser):
    browser.open(f"http://{server.clients}/")
    browser.wait_for("is the leader")
    browser.click("a[href='#keys']")
    browser.wait_for("huge/1")
    browser.click("#prefix")
    browser.type("page/")
    browser.wait_for_texts(KEYS, PAGED[:25])

    for button, start in (("#next", 25), ("#next", 50)):
        browser.click(button)
        browser.wait_for_texts(KEYS, PAGED[start : start + 25])
    assert "Keys 51 to 60" in browser.text()
    assert browser.texts("#pager :enabled") == ["Previous"]
    browser.click("#previous")
    browser.wait_for_texts(KEYS, PAGED[25:50])

    browser.click("#prefix")
    browser.type("07 &+#%")
    browser.wait_for_texts(KEYS, [PAGED[7]])
    browser.open(browser.look("location.href"))
    browser.wait_for_texts(KEYS, [PAGED[7]])
    browser.click("#prefix")
    browser.type("x")
    browser.wait_for("No key starts with this prefix.")


def test_unusual_keys_and_values_are_shown_as_text(server, browser):
    cases = [
        (f"odd/1{MARKUP}", MARKUP.encode(), f"odd/1{MARKUP}", MARKUP),
        ("odd/2\n\0", b"\x89PNG\r\n\0", r"odd/2\x0a\x00", r"\x89PNG\x0d\x0a\x00"),
        ("odd/3\u202egnp.exe", "\ufeffa\u202eb".encode(), r"odd/3\u{202e}gnp.exe", r"\u{feff}a\u{202e}b"),
        ("odd/4/שלום", "مرحبا".encode(), "odd/4/שלום", "مرحبا"),
        ("odd/5".ljust(1024, "k"), b"", "odd/5".ljust(1024, "k"), "(empty)"),
    ]
    write(server, {key: value for key, value, _, _ in cases})
    browser.set_width(360)
    browser.open(f"http://{server.clients}/#keys?prefix=odd/")

    browser.wait_for_texts(KEYS, [shown for _, _, shown, _ in cases])
    assert browser.texts(VALUES) == [shown for *_, shown in cases]
    assert browser.look("document.querySelectorAll('#keys img, #keys script').length") == 0
    assert browser.look("document.documentElement.scrollWidth") <= 360
    assert not browser.complaints
    browser.set_width(1200)


def test_huge_values_are_loaded_and_shown_only_in_part(server, browser):
    browser.open(f"http://{server.clients}/#keys?prefix=huge/")
    browser.wait_for_texts(VALUES, ["€" * 85 + "…", r"\xff" * 256 + "…", "small"])

    browser.click(f"{KEYS} button")

    browser.wait_for("Only the start of this 2.6 MiB value is shown")
    assert browser.texts(VALUES)[0] == "€" * (65_536 // 3) + "…"
    sizes = browser.look("performance.getEntriesByType('resource').map(item => item.decodedBodySize)")
    assert 65_536 < max(sizes) < 200_000


def test_page_follows_changes_and_keeps_a_value_expanded(server, browser):
    write(server, {"live": b"a" * 300})
    browser.open(f"http://{server.clients}/#keys?prefix=live")
    browser.wait_for_texts(KEYS, ["live"])
    browser.click(f"{KEYS} button")
    browser.wait_for_texts(VALUES, ["a" * 300])

    write(server, {"live": b"b" * 300})

    browser.wait_for_texts(VALUES, ["b" * 300])


def test_key_with_a_ttl_shows_when_it_expires(server, browser):
    write(server, {"ttl/permanent": b"value"})
    assert send_http(server, "PUT", "/v1/keys/ttl/temporary?ttl=19800", b"value").status == 204

    browser.open(f"http://{server.clients}/#keys?prefix=ttl/")

    browser.wait_for_texts(KEYS, ["ttl/permanent", "ttl/temporary\nexpires in 5 h"])


def test_custom_state_machine_is_reported_as_having_no_keys(tmp_path, browser):
    with running(tmp_path, 1, fsm=Recorder()) as (server,):
        browser.open(f"http://{server.clients}/#keys")
        browser.wait_for("without a key-value store")
        assert browser.texts("#search, #keys, #pager") == []


def test_store_beside_a_custom_state_machine_is_browsable(tmp_path, browser):
    with running(tmp_path, 1, fsm=Recorder(), store=True) as (server,):
        eventually(lambda: send_http(server, "PUT", "/v1/keys/colour", b"red").status == 204, "a key is put")
        browser.open(f"http://{server.clients}/#keys")
        browser.wait_for_texts(VALUES, ["red"])


@pytest.mark.nightly
def test_keys_are_shown_only_while_the_token_grants_the_right(tmp_path, browser, monkeypatch):
    def set_tokens(**rights):
        lines = [
            f"{token} {right} {hashlib.sha256(token.encode()).hexdigest()}" for token, right in rights.items()
        ]
        (tmp_path / "tokens").write_text("\n".join(lines))

    def log_in(token):
        browser.wait_for("requires a token")
        assert "classified" not in browser.look("document.querySelector('main').textContent")
        browser.type(token)
        browser.press("Enter", 13)

    set_tokens(reader="read", operator="admin")
    with running(tmp_path, 1, rights=AccessList.load(tmp_path / "tokens")) as (server,):
        write(server, {"plan": b"classified"})
        browser.open(f"http://{server.clients}/#keys")
        log_in("reader")
        browser.wait_for("classified")

        change_listing(monkeypatch, right="admin")  # A proxy may restrict this path more than the others.
        browser.wait_for("You do not have the right to read keys (HTTP 403)")
        browser.click("#notice button")
        log_in("operator")
        browser.wait_for("classified")

        set_tokens(reader="read")
        browser.wait_for("This member does not recognize the token.")
        log_in("reader")
        browser.wait_for("HTTP 403")
        browser.click("#logout")
        browser.wait_for("requires a token")
