"""The library's texts, for people who have the command ``pyraft`` and no program of their own."""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Callable
from shlex import quote

_OTHER_LANGUAGE = "perhaps it uses another transport"
"""All servers for clients use the same."""
_TEXT = r"""('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
"""As ``repr`` writes it."""
_MEMBER = rf"{_TEXT}: '[^']*:[0-9]+'"
_ON_LEADER = r"(?: on (?:its|the) leader)?"
_WORDS = (
    (
        "pass bootstrap= to open(), call bootstrap_cluster(), or add it to a cluster",
        "--members begins one, and --join enters one that runs",
    ),
    ("call remove_server", "use `pyraft members remove`"),
    ("add_voter() first", "`pyraft members promote` lets it vote"),
    ("recover_cluster gives", "`pyraft recover` gives"),
    ("use tls, or rights for tokens, or", "use --ca, --certificate and --key, or --tokens, or"),
    ("say insecure=True", "say --insecure"),
    ("bootstrap=", "--members"),
)
"""Those without values."""


def in_commands(text: str) -> str:
    """``text`` with the command to type in the place of each call of the library."""
    text = text.replace(_OTHER_LANGUAGE, "perhaps that is its port for clients")
    if "_" not in text and "=" not in text and "{" not in text:
        return text
    text = re.sub(rf"(?:[Cc]all )?remove_server\({_TEXT}\){_ON_LEADER}", _command("remove"), text)
    text = re.sub(rf"(?:[Cc]all )?demote_voter\({_TEXT}\){_ON_LEADER}", _command("demote"), text)
    text = re.sub(rf"(?:[Cc]all )?add_voter\({_TEXT}, {_TEXT}\){_ON_LEADER}", _command("add"), text)
    text = re.sub(
        rf"[Cc]all add_nonvoter\({_TEXT}, {_TEXT}\){_ON_LEADER}", _command("move"), text
    )  # a member
    text = re.sub(
        rf"(?:[Cc]all )?add_nonvoter\({_TEXT}, {_TEXT}\){_ON_LEADER}", _command("add", " --no-vote"), text
    )
    text = re.sub(rf"advertise={_TEXT}", lambda found: f"--advertise {_word(found[1])}", text)
    text = re.sub(rf"\{{{_MEMBER}(?:, {_MEMBER})*\}}", _members, text)
    for call, command in _WORDS:
        text = text.replace(call, command)
    return text


def shell_word(text: str) -> str:
    """``text`` as one word for bash and zsh, on one line, without anything that a terminal would obey."""
    if text.isprintable():
        return quote(text)
    escaped = (
        chr(byte) if 32 <= byte < 127 and chr(byte) not in "'\\" else f"\\x{byte:02x}"
        for byte in text.encode("utf-8", "surrogateescape")
    )
    return f"$'{''.join(escaped)}'"


def _command(verb: str, rest: str = "") -> Callable[[re.Match[str]], str]:
    return lambda found: f"`pyraft members {verb} {' '.join(map(_word, found.groups()))}{rest}`"


def _members(found: re.Match[str]) -> str:
    """The list as --members takes it."""
    words = list(map(_meant, re.findall(_TEXT, found[0])))
    return shell_word(
        ",".join(f"{id}={address}" for id, address in zip(words[::2], words[1::2], strict=True))
    )


def _word(text: str) -> str:
    return shell_word(_meant(text))


def _meant(text: str) -> str:
    """What stands between quotes."""
    try:
        return str(literal_eval(text))
    except (SyntaxError, ValueError):  # somebody else's words
        return text[1:-1]
