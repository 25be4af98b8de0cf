"""Tests for ``pyraft export``, ``pyraft import`` and ``GET /v1/export``."""

import gzip
import io
import json
import math
from dataclasses import replace

import pytest

from pyraft import Client
from pyraft.cli import output as cli_output
from pyraft.cli.data import import_keys
from pyraft.cli.main import main
from pyraft.server import Server
from pyraft.server.http.resources import export
from pyraft.store import commands
from pyraft.store._keys.table import Cells
from pyraft.store._sessions.internals import StoreInternals
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running, send_http
from tests.support.http_proxies import proxy
from tests.support.orders import Orders
from tests.support.ports import free_addresses

AWKWARD = {
    "a": b"",
    "bytes": bytes(range(256)),
    "caf\u00e9 \u2028/../\0": "\ufeff\u00fc\r\n\U0001f600".encode(),
}
TEXT = '{"key": "a", "value": "\u00fc\u2028"}\n{"key": "b", "value_base64": "/w=="}\n'


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("export"), 1) as (server,):
        yield server


@pytest.fixture
def client(server):
    with Client(server.clients, timeout=WAIT_TIMEOUT, ttl=WAIT_TIMEOUT) as client:
        client.write({}, [entry.key for entry in client.list().result()]).result()
        yield client


@pytest.fixture
def cli(server, capsys, monkeypatch):
    monkeypatch.setattr(cli_output, "_LOG_INTERVAL", math.inf)

    def run(*arguments, code=0, stdin=b"", servers=server.clients):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin)))
        result = main(["--servers", servers, "--timeout", "1m", *map(str, arguments)])
        output = capsys.readouterr()
        assert result == code, output.err
        return output

    return run


def values(client):
    return {entry.key: entry.value for entry in client.list().result()}


def test_round_trip_keeps_bytes_and_ttls_and_reports_ephemeral_keys(client, cli, tmp_path):
    keys = {f"p/{key}": value for key, value in AWKWARD.items()}
    client.write({**keys, "q": b"outside"}).result()
    client.put("p/ttl", b"t", ttl="1h").result()
    client.put("p/ephemeral", b"e", bound=True).result()
    cli("backup", tmp_path / "backup")

    live, offline = cli("export", "p/"), cli("export", "p/", "--backup", tmp_path / "backup")

    for output in live, offline:
        assert output.out.isascii()
        assert output.err.startswith("exported 5 keys") and "1 with a ttl; 1 ephemeral" in output.err
        client.write({}, [*values(client)]).result()
        assert "imported 4 keys; skipped 1 ephemeral" in cli("import", stdin=output.out.encode()).err
        assert values(client) == {**keys, "p/ttl": b"t"}
        assert 3000 < json.loads(cli("export", "p/ttl").out)["ttl"] <= 3600


def test_export_has_the_remaining_ttl(client, cli):
    client.put("a", b"1", ttl=3600).result()
    remaining = eventually(lambda: (ttl := client.get("a").result().ttl) < 3600 and ttl, "the key has aged")
    assert 3000 < json.loads(cli("export").out)["ttl"] <= remaining


def test_existing_keys_are_replaced_or_skipped_and_counted(client, cli):
    data = TEXT.encode() + b'{"key": "c", "value": "new", "ttl": "10m"}'
    client.write({"a": b"old", "c": b"old"}).result()

    counts = json.loads(cli("import", "--skip-existing", "--json", stdin=data).out)
    assert counts == {"created": 1, "replaced": 0, "skipped_existing": 2, "skipped_ephemeral": 0}
    assert values(client) == {"a": b"old", "b": b"\xff", "c": b"old"}

    assert cli("import", stdin=data).err == "imported 3 keys; replaced 3 that existed\n"
    assert values(client) == {"a": "\u00fc\u2028".encode(), "b": b"\xff", "c": b"new"}


@pytest.mark.parametrize(
    "data",
    [
        TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
        TEXT.replace("\n", "\r").encode(),
        TEXT.rstrip("\n").encode(),
        ("\n" + TEXT.replace("\n", " \n\t\n") + "\x1a").encode(),
        TEXT.encode("utf-8-sig") * 2,
    ],
    ids=["BOM", "CR", "no newline", "blank lines", "concatenated"],
)
def test_file_imports_the_same_however_it_was_saved(client, cli, tmp_path, data):
    (tmp_path / "keys").write_bytes(data)
    assert cli("import", tmp_path / "keys").err == "imported 2 keys\n"
    assert values(client) == {"a": "\u00fc\u2028".encode(), "b": b"\xff"}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_file_in_another_encoding_is_refused_with_the_remedy(client, cli, tmp_path, encoding):
    (tmp_path / "keys").write_bytes(TEXT.encode(encoding))
    error = cli("import", tmp_path / "keys", code=2).err
    assert str(tmp_path / "keys") in error and "not UTF-8 text. Save it as UTF-8" in error
    assert values(client) == {}


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (b'{"key": "c", "val', "invalid JSON at column"),
        (b"[]", "expected an object"),
        (b"[" * 100_000, "nested too deeply"),
        (b'{"key": "c", "value": "\xe9"}', "not UTF-8 text"),
        (b'{"key": "c", "value": "\\ud800"}', "not valid Unicode"),
        (b'{"key": "", "value": ""}', "non-empty"),
        (b'{"value": ""}', "is missing"),
        (b'{"key": "c"}', "exactly one of"),
        (b'{"key": "c", "value": 5}', "must be a JSON string"),
        (b'{"key": "c", "value_base64": "a!=="}', "not valid base64"),
        (b'{"key": "c", "value": "", "tll": 5}', "unknown field 'tll'"),
        (b'{"key": "c", "value": "", "ttl": -1}', "ttl must be"),
        (b'{"key": "c", "value": "", "ttl": NaN}', "ttl must be"),
        (b'{"key": "c", "key": "d", "value": ""}', "appears twice"),
        (b'{"key": "a", "value": "other"}', "different value or ttl on line 1"),
        (b'{"key": "c", "value": "%b"}' % (b"x" * (3 << 20)), "exceed the cluster's limit"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bad_line_is_named_before_anything_is_written(client, cli, line, problem):
    error = cli("import", stdin=TEXT.encode() + b"\n" + line, code=2).err
    assert "standard input, line 4: " in error and problem in error and "Nothing was written" in error
    assert values(client) == {}


def test_progress_is_logged_without_a_terminal(client, cli, monkeypatch):
    monkeypatch.setattr(cli_output, "_LOG_INTERVAL", 0.0)
    assert "import: 100 % of 2 keys\n" in cli("import", stdin=TEXT.encode()).err
    assert "export: 100 % of 2 keys\n" in cli("export").err


def test_wrong_files_are_explained(client, cli, tmp_path):
    backup = tmp_path / "backup"
    client.put("a", b"precious").result()
    cli("backup", backup)
    assert "export --backup" in cli("import", backup, code=2).err
    assert "standard input is empty" in cli("import").err
    assert "pass it with --backup" in cli("export", backup).err
    assert "compressed" in cli("import", stdin=gzip.compress(TEXT.encode()), code=2).err
    assert "No such file" in cli("import", tmp_path / "missing", code=2).err
    assert "No such file" in cli("export", "--backup", tmp_path / "missing", code=2).err

    backup.write_bytes(backup.read_bytes().replace(b"precious", b"PRECIOUS"))
    output = cli("export", "--backup", backup, code=5)
    assert output.out == "" and "checksum" in output.err


def test_interrupted_import_says_how_far_it_got_and_can_be_repeated(client, cli, monkeypatch):
    data = b"".join(b'{"key": "%d", "value": ""}\n' % number for number in range(2500))
    send = import_keys._send

    def interrupt(client, rows, must_be_new):
        if rows and rows[0].line > 1000:
            raise KeyboardInterrupt
        return send(client, rows, must_be_new)

    with monkeypatch.context() as patch:
        patch.setattr(import_keys, "_send", interrupt)
        error = cli("import", stdin=data, code=130).err
    assert "after 1000 of 2500 keys, at the end of line 1000; lines 1001 to 2000 may have" in error
    assert len(values(client)) == 1000
    assert "imported 2500 keys; replaced 1000" in cli("import", stdin=data).err
    assert len(values(client)) == 2500


def test_export_shows_one_log_index_although_the_keys_change_while_it_is_sent(client, cli, monkeypatch):
    keys = [f"{number:04}" for number in range(2000)]
    client.write(dict.fromkeys(keys, b"old" * 100)).result()
    capture = StoreInternals.capture_cells

    def capture_then_write(internals, *arguments):
        captured, store = capture(internals, *arguments), internals._store
        store._table.put({keys[-1]: b"new"}, store.index, 0)
        return captured

    monkeypatch.setattr(StoreInternals, "capture_cells", capture_then_write)
    lines = [json.loads(line) for line in cli("export").out.splitlines()]
    assert [(line["key"], line["value"]) for line in lines] == [(key, "old" * 100) for key in keys]


def test_largest_value_that_a_client_can_put_is_imported(client, cli):
    key, probe = "k" * 1000, b"x" * 100_000
    overhead = len(commands.write({key: probe})) - len(probe)
    value = b"x" * (client._context.session._max_command_bytes - overhead)
    client.write({"a": b"1", "z": b"2"}).result()
    client.put(key, value).result()
    exported = cli("export").out.encode()
    client.delete(key).result()

    assert "line 2: " in cli("import", "--skip-existing", stdin=exported, code=2).err
    assert "imported 3 keys; replaced 2" in cli("import", stdin=exported).err
    assert "imported 3 keys; replaced 3" in cli("import", stdin=exported).err
    assert values(client) == {"a": b"1", key: value, "z": b"2"}
    assert "line 2: " in cli("import", stdin=exported.replace(b'"x', b'"xx'), code=2).err


def test_export_that_is_cut_off_starts_over(client, cli, monkeypatch):
    client.write({"a": b"1", "b": b"2"}).result()
    chunks, limits = export._chunks, [1, 2]
    monkeypatch.setattr(
        export,
        "_chunks",
        lambda gateway, cells, ttls: chunks(gateway, Cells([*cells.rows()][: limits.pop(0)]), ttls),
    )
    output = cli("export")
    assert [json.loads(line)["key"] for line in output.out.splitlines()] == ["a", "b"]
    assert "cut off after 1 of 2 keys; starting over" in output.err


def test_export_rejects_a_page_from_another_web_server(cli):
    with proxy(200, body=b"<html>\n") as address:
        assert cli("export", servers=address, code=2).out == ""


def test_member_limits_concurrent_exports(server, client, monkeypatch):
    client.put("a", b"1").result()
    response = send_http(server, "GET", "/v1/export?prefix=a&max_age=1s")
    assert (response.json["value"], response.headers["pyraft-keys"]) == ("1", "1")
    monkeypatch.setattr(export, "MAX_EXPORTS", 0)
    assert send_http(server, "GET", "/v1/export").status == 503


@pytest.mark.parametrize("has_store", [True, False])
def test_backup_of_a_custom_state_machine(cli, tmp_path, has_store):
    backup, (address,) = tmp_path / "backup", free_addresses(1)
    with Server(
        tmp_path / "n1",
        id="n1",
        address=address,
        clients="127.0.0.1:0",
        bootstrap={"n1": address},
        config=replace(config(), max_command_bytes=2000),
        fsm=Orders(),
        store=has_store,
    ) as server:
        eventually(lambda: server.fsm.is_store_enabled == has_store, "the store is enabled")
        data = b"".join(b'{"key": "%d", "value": "%b"}\n' % (number, b"x" * 500) for number in range(10))
        cli("import", stdin=data, servers=server.clients, code=0 if has_store else 2)
        live = cli("export", servers=server.clients, code=0 if has_store else 2)
        with Client(server.clients, timeout=WAIT_TIMEOUT) as client:
            client.apply(b"tea").result()
        cli("backup", backup, servers=server.clients)

    offline = cli("export", "--backup", backup, code=0 if has_store else 2)
    assert offline.out == live.out and live.out.count("\n") == 10 * has_store
    assert has_store or "custom state machine" in offline.err
