"""Tests for translating library calls in advice into CLI commands."""

import ast
import re
import socket
import subprocess
from functools import cache
from pathlib import Path

import pytest

import pyraft
from pyraft._util.advice import ADVICE, shell_word, to_cli_advice
from pyraft.cli.members import _print_verification
from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.divergence.verification import _reason
from pyraft.core.rules.bootstrap import PeerInfo, describe_mismatch, describe_non_member, describe_wait
from pyraft.core.rules.membership import Change, MembershipChange
from pyraft.core.state.problems import describe_peer_error, outgrown_warnings, startup_warnings
from pyraft.errors import ConfigError, TransportError
from pyraft.server import client_port
from pyraft.transport import GrpcTransport, TcpTransport
from pyraft.transport._tcp.connection import listen
from tests.support.nodes import server

KNOWN = Configuration.of_voters({"n1": "a:1", "n2": "b:1", "n3": "c:1"})
OLD = Configuration((Server("n 1", "a:1"), Server("w", "w:1", Suffrage.NONVOTER)))


@pytest.mark.parametrize(
    ("texts", "commands"),
    [
        (
            startup_warnings("n1", "d:1", KNOWN, Configuration.of_voters({"n4": "e:1"})),
            [
                "`pyraft members add n1 d:1`",
                "`pyraft recover` gives",
                "--members differs from the stored configuration",
                "`pyraft members add n4 e:1`",
                "one call of `pyraft members set` applies it",
                "call `pyraft members remove`",
            ],
        ),
        (startup_warnings("w", "x:1", OLD, None), ["`pyraft members move w x:1`"]),
        (
            [describe_non_member("n 1", "a:1", {"n2": PeerInfo(2, 5, KNOWN)})],
            ["`pyraft members add 'n 1' a:1`", "waiting to be added: call `pyraft members set` with"],
        ),
        (
            [describe_wait("n4", ["n2", "n3"])],
            ["from n2, n3.", "call `pyraft members remove`, omit it from --members and restart n4"],
        ),
        ([describe_wait("n4", [])], ["still discovering"]),
        (
            server(configuration=Configuration()).problems.describe(),
            ["--members to create a cluster", "--join to join an existing one"],
        ),
        (
            server(configuration=Configuration.of_voters({"s1": "old:1"})).problems.describe(),
            ["its peers use another address", "`pyraft members add s1 s1`"],
        ),
        (
            server(configuration=Configuration.of_voters({"s2": "s2:1"})).problems.describe(),
            [
                "(s2): if s1 was removed intentionally, shut s1 down permanently; "
                "otherwise call `pyraft members add s1 s1`"
            ],
        ),
        (["it began with {'n1': 'a:1', '$(id)': 'b:1'}"], ["with 'n1=a:1,$(id)=b:1'"]),
        (["Call remove_server('n1') first"], ["`pyraft members remove n1` first"]),
        (
            [f"call remove_server({id!r})" for id in ("a\\b", 'it\'s "x"', "a\nb\x1b")],
            [
                "`pyraft members remove 'a\\b'`",
                "`pyraft members remove 'it'\"'\"'s \"x\"'`",
                "`pyraft members remove $'a\\x0ab\\x1b'`",
            ],
        ),
        (["call remove_server('C:\\x') first"], ["`pyraft members remove 'C:\\x'` first"]),
        (["add_nonvoter('n1', 'a:1') is refused"], ["`pyraft members add n1 a:1 --no-vote` is refused"]),
        (["demote_voter('n1') is refused"], ["`pyraft members demote n1` is refused"]),
        (["the disk is full: {'a': 1}"], ["the disk is full: {'a': 1}"]),
    ],
)
def test_library_calls_are_translated_to_cli_commands(texts, commands):
    said = " ".join(to_cli_advice(text, is_serve=True) for text in texts)
    assert all(command in said for command in commands), said
    assert not any(call in said for call in ("add_", "remove_", "bootstrap", "open()")), said


@pytest.mark.parametrize(
    "text", ["$(id) `id`", "it's", "a\\nb", "line\nend\r\n", "ü\x1b[2J", "\udcff", "\u202eabc", ""]
)
def test_quoted_word_round_trips_through_shell(text):
    word = shell_word(text)
    assert word.isprintable()
    read = subprocess.run(["bash", "-c", f"printf %s {word}"], check=True, capture_output=True).stdout
    assert read == text.encode("utf-8", "surrogateescape")


def string_literals(node):
    """Yield the strings in a syntax tree, without docstrings. Each ``{value!r}`` becomes ``'x'``."""
    match node:
        case ast.Expr(value=ast.Constant()):
            return
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(
                part.value
                if isinstance(part, ast.Constant)
                else "'x'"
                if part.conversion == ord("r")
                else "x"
                for part in parts
            )
        case _:
            for child in ast.iter_child_nodes(node):
                yield from string_literals(child)


@cache
def real_messages():
    """Return the sentences in the library's source, and the messages that it assembles from parts."""
    package = Path(pyraft.__file__).parent
    files = [*package.glob("core/**/*.py"), *package.glob("server/**/*.py")]
    files += [package / "_raft/open.py", package / "_util/addresses.py"]
    literals = [text for file in files for text in string_literals(ast.parse(file.read_text("utf-8")))]
    return [
        *(text for text in literals if " " in text),
        *outgrown_warnings("n1", KNOWN, Configuration.of_voters({"n1": "a:1"})),
        *startup_warnings("w", "x:1", OLD, None),
        *server(configuration=Configuration()).problems.describe(),
        describe_non_member("n4", "d:1", {"n2": PeerInfo(2, 5, KNOWN)}),
        describe_mismatch(KNOWN, "n2", OLD),
        describe_peer_error("WRONG_VERSION_NUMBER", "n1", "a:1"),
        str(MembershipChange(Change.DEMOTE_VOTER, "n1")),
        str(MembershipChange(Change.ADD_NONVOTER, "n1", "a:1")),
        port_in_use_message(),
        open_port_message(),
        _reason(TimeoutError()),
    ]


def open_port_message():
    with pytest.raises(ConfigError) as raised:
        client_port.checked_client_port("0.0.0.0:1", None, None, False)
    return str(raised.value)


def port_in_use_message():
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(TransportError) as raised:
        listen(*taken.getsockname())
    return str(raised.value)


@pytest.mark.parametrize("index", range(len(ADVICE)), ids=[pattern[:30] for pattern, _ in ADVICE])
def test_every_entry_matches_a_real_message(index):
    # Remove what the entries with a higher precedence match.
    earlier = "|".join(pattern for pattern, _ in ADVICE[:index]) or "$^"
    assert any(re.search(ADVICE[index][0], re.sub(earlier, "", text)) for text in real_messages())


@pytest.mark.parametrize(
    "text",
    [
        describe_wait("n4", ["n2"]),
        *startup_warnings("n1", "a:1", KNOWN, Configuration.of_voters({"n4": "e:1"})),
        *outgrown_warnings("n1", KNOWN, Configuration.of_voters({"n1": "a:1"})),
        *server(configuration=Configuration()).problems.describe(),
    ],
    ids=lambda text: text[:30],
)
def test_a_member_that_may_be_a_program_names_the_argument_too(text):
    said = to_cli_advice(text)

    assert said.count("--members") == said.count("--members (or bootstrap=)") > 0
    assert to_cli_advice(said) == said


def test_an_id_that_looks_like_a_call_is_not_translated():
    assert to_cli_advice("remove_server('recover_cluster')") == "`pyraft members remove recover_cluster`"


@pytest.mark.parametrize("port", ["client", "tcp", "grpc"])
def test_only_a_port_in_use_is_blamed_on_another_process(port):
    def failure(host, number):
        address = f"{host}:{number}"
        with pytest.raises(TransportError) as raised:
            if port == "client":
                client_port.listen(host, number, address).close()
            else:
                (TcpTransport if port == "tcp" else GrpcTransport)(address, tls=False).close()
        return str(raised.value)

    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert "another process" in failure(*taken.getsockname())
    absent = failure("192.0.2.1", 0)  # RFC 5737 reserves it for documentation.
    assert "No interface of this machine" in absent and "process" not in absent


def test_a_member_that_lacked_time_to_verify_names_the_option(capsys):
    unchecked = {"n1": _reason(TimeoutError())}
    result = {"outcome": "inconclusive", "digests": {}, "unchecked": unchecked}
    _print_verification(result | {"divergence": None, "changed_replay": {}})
    assert "--timeout" in capsys.readouterr().out
