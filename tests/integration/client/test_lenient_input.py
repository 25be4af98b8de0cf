"""Tests for servers given as URLs, durations with units, and options before the command."""

from datetime import timedelta

import pytest

from pyraft import Client, Config, ConfigError, ReadTimeoutError, ReloadableConfig
from pyraft.cli.main import _parse, main
from pyraft.client.http.endpoints import parse_endpoints
from pyraft.runtime.durations import parse_seconds
from pyraft.server import Server
from tests.support.authorities import Authority
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import running, send_http
from tests.support.ports import free_addresses
from tests.support.tokens import RIGHTS


def test_durations():
    valid = {
        "10": 10,
        "1e3": 1000,
        "500ms": 0.5,
        "100ms": 0.1,
        "1h30m": 5400,
        " 1.5 h ": 5400,
        "2 days 1s": 172_801,
    }
    assert {text: parse_seconds(text) for text in valid} == valid
    for text in "", "s", "1M", "1h30", "-5s", "1,5s", "5 parsecs", "1..s", "1" * 200 + "s":
        with pytest.raises(ValueError, match="could not convert"):
            parse_seconds(text)


def test_settings_accept_durations():
    settings = Config(election_timeout=timedelta(seconds=2), snapshot_interval="5m")
    assert settings == Config(election_timeout=2.0, snapshot_interval=300.0)
    assert ReloadableConfig(snapshot_interval="1h").apply_to(settings).snapshot_interval == 3600
    with pytest.raises(ConfigError, match="too short"):
        Config(heartbeat_timeout="1ms")


def test_server_joins_through_a_url(tmp_path):
    (address,) = free_addresses(1)
    options = {"id": "new", "address": address, "clients": "127.0.0.1:0", "config": config()}
    with running(tmp_path, 1) as (first,):
        with pytest.raises(ConfigError, match="https://"):
            Server(tmp_path / "new", join=f"https://{first.clients}", **options)
        with Server(tmp_path / "new", join=f"http://{first.clients}/", verify_interval="5m", **options):
            eventually(
                lambda: len(first.raft.get_configuration().configuration.servers) == 2, "it has joined"
            )


def test_urls():
    servers = "http://a:1/, HTTP://b,https://[::1],https://[::1]:2,c:3/"
    assert [*map(str, parse_endpoints(servers))] == ["a:1", "b:80", "[::1]:443", "[::1]:2", "c:3"]
    for servers, problem in {
        "http://a:1/store?x=1": "a query or a fragment. Use http://a:1/store$",
        "http://a:1#keys": "a query or a fragment. Use http://a:1$",
        "http://a:1/100%": "Percent-encode",
        "http://user:secret@a:1": "must not contain a user name",
        "http://a:1,https://b:1": "enables TLS for all",
        "http://": "needs a host",
    }.items():
        with pytest.raises(ConfigError, match=problem) as caught:
            Client(servers)
        assert "secret" not in str(caught.value)


def test_options_before_the_command(capsys):
    options = _parse(
        ["--servers", "a:1", "--json", "--timeout=2s", "--token", "get", "queue", "size", "jobs"]
    )
    assert (options.servers, options.json, options.timeout, options.token) == ("a:1", True, 2, "get")
    assert _parse(["--servers", "a:1", "get", "key", "--servers", "b:1"]).servers == "b:1"
    assert _parse(["--servers", "a:1", "lock", "name", "--", "ls", "--json"]).program == ["ls", "--json"]
    for arguments in ["--token", "x", "serve", "dir", "--id", "n1"], ["--servers", "3", "dev"]:
        with pytest.raises(SystemExit):
            _parse(arguments)
        assert "before the command does not apply" in capsys.readouterr().err


def test_client_http_and_cli_accept_the_same_forms(tmp_path, capsys):
    with running(tmp_path, 1) as (server,):
        url = f"http://{server.clients}/"
        with Client(url, ttl=timedelta(minutes=1), timeout="1m") as client:
            client.with_timeout("30s").put("a", b"1", ttl="1h").result("1m")
            assert client.get("a", max_age=timedelta(seconds=1)).result().value == b"1"
            with client.lock("lock", timeout="30s") as hold:
                assert hold.remaining <= 60
            assert client.queue("jobs").take("10ms").result() is None
            with pytest.raises(ConfigError, match="such as 500ms"):
                client.put("a", b"1", ttl="soon")
        assert send_http(server, "PUT", "/v1/keys/b?ttl=2h&timeout=30s", b"2").status == 204
        assert send_http(server, "POST", "/v1/snapshot?timeout=1m").status == 200
        assert main(["--servers", url, "--timeout", "1m", "put", "c", "3", "--ttl", "1h30m"]) == 0
        assert sorted(ttl for ttl in server.fsm.open.values() if ttl > 100) == [3600, 5400, 7200]


def test_https_verifies_the_server_against_the_system_cas(tmp_path, monkeypatch, capsys):
    ca = Authority(tmp_path, "members", strict=True)  # From Python 3.13, the default context requires it.
    with running(tmp_path, 1, tls=ca.tls("n1"), rights=RIGHTS) as (server,):
        url = f"https://{server.clients}"
        with Client(url, token="secret", timeout=1) as client, pytest.raises(ReadTimeoutError):
            client.get("a").result()
        monkeypatch.setenv("SSL_CERT_FILE", str(ca.file))
        with Client(url, token="secret", timeout=WAIT_TIMEOUT) as client:
            client.put("a", b"1").result()
        assert main(["--servers", url, "--token", "secret", "get", "a"]) == 0
        assert main(["--servers", f"http://{server.clients}", "--ca", str(ca.file), "get", "a"]) == 2
        assert "--ca enables TLS" in capsys.readouterr().err
