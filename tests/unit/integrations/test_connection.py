"""Tests for the connection settings that all adapters share."""

import pytest

from pyraft import ConfigError
from pyraft.integrations import CONNECTION_OPTIONS, Connection, check_options, parse_seconds

SERVERS = "http://db1.invalid:7100"  # Without the scheme, a token would need TLS.


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"token": 5}, "token must be"),
        ({"token": ""}, "token must be"),
        ({"ca": ""}, "ca must be the path"),
        ({"ca": 3}, "ca must be the path"),
        ({"ca": "missing.pem"}, "missing.pem"),
        ({"certificate": "a.pem"}, "set together"),
        ({"certificate": "a.pem", "key": "a.key"}, "also need ca"),
        ({"follow": "maybe"}, "follow must be"),
    ],
)
def test_an_invalid_option_is_named(options, message):
    with pytest.raises(ConfigError, match=message):
        Connection.from_options(SERVERS, options)


@pytest.mark.parametrize("servers", ["", [], None, 7100])
def test_invalid_servers_are_rejected(servers):
    with pytest.raises(ConfigError):
        Connection.from_options(servers, {})


def test_options_may_be_text_and_the_token_is_not_shown():
    connection = Connection.from_options(iter([SERVERS]), {"follow": "False", "token": "secret"})

    assert connection == Connection([SERVERS], "secret", None, False)
    assert "secret" not in repr(connection)
    assert parse_seconds("ttl", "2.5") == 2.5


@pytest.mark.parametrize("value", ["soon", "nan", "inf", 0, -1, True, None, 10**400])
def test_an_invalid_duration_is_rejected(value):
    with pytest.raises(ConfigError, match="ttl must be between"):
        parse_seconds("ttl", value)


def test_an_unknown_option_is_rejected():
    with pytest.raises(ConfigError, match=r"unknown pyraft option 'cacert'; the options are ca, "):
        check_options({"cacert": "ca.pem", "token": "t"}, CONNECTION_OPTIONS)
