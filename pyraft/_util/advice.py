"""Translate the Python calls in the library's messages into ``pyraft`` command lines.

Messages suggest calls such as ``remove_server('n3')``, which an operator who only has the CLI cannot make.
The patterns match the call and not the sentence around it, so messages can be reworded freely.

This module also has the texts that several layers share, such as those of a server that waits for ``pyraft init``.
"""

import errno
import re
from ast import literal_eval
from collections.abc import Callable
from shlex import quote

from ..errors import EMPTY_START

TLS_WITH_TRANSPORT = (
    "tls cannot secure a custom transport, so the members might send plain text. Omit tls, configure "
    "encryption in the transport, and put a proxy with TLS in front of the client port"
)

_LOST_DATA = (
    "check that the right disks are mounted. If the cluster is running, give this server its current members, or let "
    'it join. If all data is lost, use `pyraft init DIR --from BACKUP` as described in "Replace a lost cluster" in '
    "docs/operations/replace-a-lost-cluster.md"
)
_NO_CLUSTER_FOUND = "this server has an empty disk and has found no cluster"
NO_NEW_CLUSTER = (
    f"{_NO_CLUSTER_FOUND}, and it may not found one by itself. For a first start, give it a list of members, and "
    f"run the `pyraft init` command that it logs. Otherwise, {_LOST_DATA}"
)
"""The text for a server without a list of members, and for callers who must not learn the data directory's path."""
BOOTSTRAP_FORBIDDEN = (
    "allow_new_cluster is false. For a first start, start the server without the setting. "
    f"Otherwise, {_LOST_DATA}"
)

# Hints whose CLI form is more than a translated call. Messages must use these constants.
NO_CLUSTER_HINT = "pass bootstrap= to open(), call bootstrap_cluster(), or add it to a cluster"
OTHER_TRANSPORT_HINT = "perhaps it uses another transport"
LONGER_TIMEOUT_HINT = "retry with a longer timeout"
SECOND_WORKER_HINT = (
    ". If several worker processes run this code, as under gunicorn or uvicorn, another worker has already "
    "opened this member: use pyraft.embed(), which shares one member among all workers"
)

_STRING = r"""('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
"""A string as ``repr`` formats it."""
_MEMBER = rf"{_STRING}: '[^']*:[0-9]+'"  # One item of a dict such as {'n1': 'host:7000'}.
_NO_VALUE = r"(?![\w'\"{])"  # No value follows, so the message only names an argument, as in "tls=".


def _member_list(*strings: str) -> str:
    """Format alternating ids and addresses as the value of ``--members``."""
    return shell_word(
        ",".join(f"{id}={address}" for id, address in zip(strings[::2], strings[1::2], strict=True))
    )


ADVICE: tuple[tuple[str, str | Callable[..., str]], ...] = (
    (rf"remove_server\({_STRING}\)", "`pyraft members remove {}`"),
    (r"remove_server\b(?:\(\))?", "`pyraft members remove`"),
    (rf"demote_voter\({_STRING}\)", "`pyraft members demote {}`"),
    (rf"add_voter\({_STRING}, {_STRING}\)", "`pyraft members add {} {}`"),
    (r"add_voter\(\)", "`pyraft members promote`"),
    # When a message says "call add_nonvoter(...)", it suggests changing the address of a member. That maps to
    # `members move`, because `add --no-vote` would also demote a member that has since been promoted. Without
    # the word "call", the message is quoting a rejected request.
    (rf"(?<=[Cc]all )add_nonvoter\({_STRING}, {_STRING}\)", "`pyraft members move {} {}`"),
    (rf"add_nonvoter\({_STRING}, {_STRING}\)", "`pyraft members add {} {} --no-vote`"),
    (r"change_members\(\)", "`pyraft members set`"),
    (r"recover_cluster\b(?:\(\))?", "`pyraft recover`"),
    (re.escape(NO_CLUSTER_HINT), "use --members to create a cluster, or --join to join an existing one"),
    (
        re.escape(EMPTY_START),
        "Before a server starts empty, list all current voters in --members, or use --join instead (members= or "
        "join= for embed)",
    ),
    (r"(?<!--members \(or )bootstrap=", "--members"),  # A forwarded error is translated twice.
    (rf"advertise={_STRING}", "--advertise {}"),
    (rf"(?<=pass )clients={_STRING}", "--clients {}"),
    (r"tls=Tls\.from_secret\(secret\)", "--secret-file FILE"),
    (r"tls=False", "--no-tls"),
    (rf"tls={_NO_VALUE}", "--ca, --certificate and --key"),
    (rf"rights={_NO_VALUE}", "--tokens"),
    (r"insecure=True", "--insecure"),
    (rf"\{{{_MEMBER}(?:, {_MEMBER})*\}}", _member_list),
    (re.escape(LONGER_TIMEOUT_HINT), "retry with a longer --timeout"),
    (re.escape(SECOND_WORKER_HINT), ""),
    # Every `pyraft serve` uses the same transport, so a wrong port is the more likely cause.
    (re.escape(OTHER_TRANSPORT_HINT), "perhaps that is its client port"),
)
"""Pairs of a pattern and its CLI form, in order of precedence.

The CLI form is a template or a function. Either receives the string literals in the matched text.
"""

_MEMBERS = "--members (or bootstrap=)"
_JOIN = "--join (or joining=True, or join= for a Server or embed)"
_FOR_ANY_MEMBER = {
    NO_CLUSTER_HINT: f"use {_MEMBERS} to create a cluster, or {_JOIN} to join an existing one",
    EMPTY_START: f"Before a server starts empty, list all current voters in {_MEMBERS}, or use {_JOIN}",
    "bootstrap=": _MEMBERS,
}
"""The forms that replace those of ``ADVICE`` if the member may be a program, which has no such options."""

# One pass over the text, so that an id that looks like a call is not translated a second time.
_ANY_ADVICE = "|".join(f"(?P<_{index}>{pattern})" for index, (pattern, _) in enumerate(ADVICE))


def to_cli_advice(text: str, *, is_serve: bool = False) -> str:
    """Return ``text`` with each Python call or argument replaced by its CLI form.

    Unless ``is_serve`` says that the text is about ``pyraft serve``, the list of members is named both ways.
    """
    forms = {} if is_serve else _FOR_ANY_MEMBER
    return re.sub(_ANY_ADVICE, lambda match: forms.get(match[0]) or _cli_form(match), text)


def describe_first_start(command: str, is_needed_everywhere: bool) -> str:
    """Return the message of an empty server that waits for ``command``, which is its ``pyraft init``."""
    others = (
        "Because allow_new_cluster is false, every other voter needs its own command too"
        if is_needed_everywhere
        else "The other members follow"
    )
    return (
        f"{_NO_CLUSTER_FOUND}. If this is the cluster's very first start, run `{command}` on this machine. "
        f"{others}. Otherwise, {_LOST_DATA}"
    )


def describe_listen_error(address: str, port: int, error: OSError) -> str:
    """Return the message for a failure to listen on a TCP address, with the advice that fits its cause."""
    if error.errno == errno.EADDRINUSE:
        advice = (
            f"If another process is using the port, find it with `ss -ltnp 'sport = :{port}'` and stop it, "
            f"or choose another address{SECOND_WORKER_HINT}"
        )
    elif error.errno == errno.EADDRNOTAVAIL:
        advice = (
            "No interface of this machine has that address. Wait until it is up, or choose another address"
        )
    else:
        advice = "Check the host and the port"
    return f"cannot listen on {address}: {error.strerror or error}. {advice}"


def shell_word(text: str) -> str:
    """Quote ``text`` as one word for bash and zsh, on one line and without terminal control characters."""
    if text.isprintable():
        return quote(text)
    escaped = (
        chr(byte) if 32 <= byte < 127 and chr(byte) not in "'\\" else f"\\x{byte:02x}"
        for byte in text.encode("utf-8", "surrogateescape")
    )
    return f"$'{''.join(escaped)}'"


def _cli_form(match: re.Match[str]) -> str:
    assert match.lastgroup is not None
    _, form = ADVICE[int(match.lastgroup.removeprefix("_"))]
    strings = [_unquote(literal) for literal in re.findall(_STRING, match[0])]
    return form.format(*map(shell_word, strings)) if isinstance(form, str) else form(*strings)


def _unquote(literal: str) -> str:
    try:
        return str(literal_eval(literal))
    except SyntaxError, ValueError:  # Text from another source may not be a valid Python literal.
        return literal[1:-1]
