"""Texts that name calls of the library, for people who have the command alone."""

from __future__ import annotations

import subprocess

import pytest

from pyraft._advice import in_commands, shell_word
from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.rules.bootstrap import Standing, text_for_outsider
from pyraft.core.state.problems import contradictions
from tests.support.nodes import server

KNOWN = Configuration.of_voters({"n1": "a:1", "n2": "b:1", "n3": "c:1"})
OLD = Configuration((Server("n 1", "a:1"), Server("w", "w:1", Suffrage.NONVOTER)))


@pytest.mark.parametrize(
    ("texts", "commands"),
    [
        (
            contradictions("n1", "d:1", KNOWN, Configuration.of_voters({"n4": "e:1"})),
            [
                "`pyraft members add n1 d:1`",
                "`pyraft recover` gives",
                "--members differs from the stored configuration",
                "`pyraft members add n4 e:1`",
                "use `pyraft members remove`",
            ],
        ),
        (contradictions("w", "x:1", OLD, None), ["`pyraft members move w x:1`"]),
        (
            [text_for_outsider("n 1", "a:1", KNOWN, {"n2": Standing(2, 5, KNOWN)})],
            ["`pyraft members add 'n 1' a:1`", "with n1=a:1,n2=b:1,n3=c:1 by mistake"],
        ),
        (
            server(configuration=Configuration()).problems.tell(),
            ["--members begins one", "--join enters one"],
        ),
        (
            server(configuration=Configuration.of_voters({"s1": "old:1"})).problems.tell(),
            ["its peers are using the wrong address", "`pyraft members add s1 s1`"],
        ),
        (
            server(configuration=Configuration.of_voters({"s2": "s2:1"})).problems.tell(),
            [
                "(s2): if it was removed intentionally, shut it down permanently; "
                "otherwise `pyraft members add s1 s1`"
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
def test_calls_become_commands(texts, commands):
    said = " ".join(map(in_commands, texts))
    assert all(command in said for command in commands), said
    assert not any(call in said for call in ("add_", "remove_", "bootstrap", "open()")), said


@pytest.mark.parametrize(
    "text", ["$(id) `id`", "it's", "a\\nb", "line\nend\r\n", "ü\x1b[2J", "\udcff", "\u202eabc", ""]
)
def test_a_shell_reads_the_word_that_was_meant(text):
    word = shell_word(text)
    assert word.isprintable()
    read = subprocess.run(["bash", "-c", f"printf %s {word}"], check=True, capture_output=True).stdout
    assert read == text.encode("utf-8", "surrogateescape")
