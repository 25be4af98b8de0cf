"""Asks the servers of a cluster, one after the other, until one gives an answer."""

from __future__ import annotations

import json
import os
import re
import sys
import time
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection, RemoteDisconnected
from typing import Any, BinaryIO
from urllib.parse import quote

from ..errors import ConfigError
from ..names import reachable, split_address
from .certificates import tls_contexts
from .ending import NOT_APPLIED, UNKNOWN, USAGE, End
from .rounds import Round
from .streams import tell
from .tables import printable, unwrapped

DEFAULT_SERVERS = "127.0.0.1:7100,127.0.0.1:7101,127.0.0.1:7102"
"""Where ``pyraft dev`` listens."""

DEFAULT_SECONDS = 10.0

_PAUSE = 0.2
_CONNECT_SECONDS = 3.0
_PIECE_BYTES = 512 * 1024
_MARKS = ("run", "pid", "clients")
"""What tells two members with one id apart; older ones do not say the first."""


class Answer:
    """What a server said."""

    def __init__(self, response: HTTPResponse) -> None:
        self.status = response.status
        self.headers = response.headers
        self.body = response.read()

    def json(self) -> Any:
        """The body as a value."""
        return json.loads(self.body)

    @property
    def revision(self) -> int:
        """Of a key."""
        return int((self.headers["etag"] or "0").strip('"'))

    def is_page(self, method: str) -> bool:
        """Whether this success is none of pyraft's: some web servers have a page for every address."""
        is_full = method in ("PUT", "DELETE") and bool(self.body)  # which we answer without a body
        return self.status == 200 and (is_full or self.headers.get_content_type() == "text/html")

    @property
    def details(self) -> dict[str, Any]:
        """The fields of an error body in JSON."""
        with suppress(ValueError, RecursionError):
            if isinstance(found := self.json(), dict):
                return found
        return {}

    @property
    def error(self) -> str:
        """What went wrong, in words."""
        if "error" in self.details:
            return str(self.json()["error"])
        return self.body[:500].decode(errors="replace").strip() or f"status {self.status}"


class Servers:
    """The servers that were named, and what it takes to speak to them."""

    def __init__(self, options: Namespace) -> None:
        """Understand ``--servers`` and its companions.

        Raises:
            End: they make no sense.
        """
        try:
            # A file may have one a line.
            texts = re.split(r"[\s,;]+", unwrapped(options.servers).strip(" \t\r\n,;"))
            texts = [text for text in texts if text]
            self._places = [split_address(text, "--servers") for text in texts]
            if not texts:
                raise ConfigError("--servers names no server: use the HOST:PORT of one member at least")
            self._context = tls_contexts(options)
        except ConfigError as error:
            raise End(USAGE, str(error)) from error
        self._timeout: float = options.timeout or DEFAULT_SECONDS
        self._hint = ""
        if options.servers == DEFAULT_SERVERS:
            self._hint = ". These are the servers of `pyraft dev`: start it, or name others with --servers"
        token = token_of(options)
        self._headers = {"authorization": f"Bearer {token}"} if token else {}

    def ask(
        self,
        method: str,
        path: str,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        patience: float = 0.0,
    ) -> Answer:
        """The answer, whose status is one of success.

        Args:
            patience: so many seconds a server that was reached may take, if it is more than there are.

        Raises:
            End: it is another one, or none came in time.
        """
        deadline = time.monotonic() + self._timeout
        trouble = "no server was asked"
        while True:
            asked = Round(path)
            for place in list(self._places):
                left = max(deadline - time.monotonic(), 0.1, patience)
                target = f"{path}{'&' if '?' in path else '?'}timeout={left:.3f}"
                nonce = os.urandom(8).hex()
                if method != "GET":
                    target += f"&receipt={nonce}"
                try:
                    answer = self._ask_one(place, method, target, body, headers, left)
                except ConnectionError as error:
                    trouble = str(error)
                    self._places.append(self._places.pop(0))  # the next command begins with another one
                    continue
                if method != "GET":
                    self._check_origin(place, answer, nonce, is_add="?add=" in path)
                if answer.status < 300:
                    if not answer.is_page(method):
                        return answer
                    asked.take_page(_shown(place), is_harmless=method == "GET")
                    continue
                asked.take(_shown(place), answer)
                if answer.status != 503:
                    continue
                trouble = answer.error
            asked.end()
            if time.monotonic() + _PAUSE >= deadline:
                raise asked.over(trouble if asked.has_hope else trouble + self._hint)
            time.sleep(_PAUSE)

    def _check_origin(self, place: tuple[str, int], answer: Answer, nonce: str, is_add: bool = False) -> None:
        """Exit with UNKNOWN unless the response to a write comes from a pyraft server rather than a proxy."""
        if answer.status < 300:
            is_ours = bool(re.fullmatch(rb"-?\d{1,20}\n", answer.body)) if is_add else answer.status == 204
        else:
            is_ours = answer.details.get("receipt") == f"{nonce} {answer.status}" or (
                answer.status not in (408, 429, 503)
                and "error" in answer.details
                and answer.details.keys() <= {"error", "found", "leader"}
                and self._predates_receipts(place)
            )
        if not is_ours:
            raise End(
                UNKNOWN,
                f"{_shown(place)} returned status {answer.status}, possibly from a proxy: {answer.error}. It may have "
                f"been done",
            )

    def _predates_receipts(self, place: tuple[str, int]) -> bool:
        nonce = os.urandom(8).hex()
        try:
            answer = self._ask_one(place, "GET", f"/v1/{nonce}?receipt={nonce}", b"", None, _CONNECT_SECONDS)
        except ConnectionError:
            return False
        return [*answer.details] == ["error"] and answer.error.endswith(f"/v1/{nonce}'")

    def _ask_one(
        self,
        place: tuple[str, int],
        method: str,
        path: str,
        body: bytes,
        headers: Mapping[str, str] | None,
        left: float,
    ) -> Answer:
        """Ask the server at ``place``.

        Raises:
            ConnectionError: asking another one changes nothing twice.
            End: nobody knows what became of it.
        """
        connection = self._connect(place, left)
        try:
            connection.request(method, path, body or None, {**self._headers, **(headers or {})})
            return Answer(connection.getresponse())
        except (OSError, HTTPException) as error:
            text = _silence(place, error)
            if method == "GET":
                raise ConnectionError(text) from error
            raise End(UNKNOWN, f"{text}. It may have been done") from error
        finally:
            connection.close()

    def _connect(self, place: tuple[str, int], left: float) -> HTTPConnection:
        host, port = place
        connection = (
            HTTPConnection(host, port, timeout=min(left, _CONNECT_SECONDS))
            if self._context is None
            else HTTPSConnection(host, port, timeout=min(left, _CONNECT_SECONDS), context=self._context())
        )
        try:
            connection.connect()
        except (OSError, HTTPException, UnicodeError) as error:  # the last: there can be no such host
            connection.close()
            raise ConnectionError(f"{_shown(place)} cannot be reached: {_text_of(error)}") from error
        if self._context is not None:
            self._check_let_in(place, connection)
        connection.sock.settimeout(left + 2.0)
        return connection

    def _check_let_in(self, place: tuple[str, int], connection: HTTPConnection) -> None:
        """Ask something harmless first: in TLS 1.3 a server looks at our certificate after we have connected.

        Raises:
            ConnectionError: it does not take it, and has heard nothing.
        """
        try:
            connection.request("GET", "/v1/health", None, self._headers)
            connection.getresponse().read()
            if connection.sock is None:  # something in front closes each connection
                connection.connect()
        except (OSError, HTTPException) as error:
            connection.close()
            raise ConnectionError(
                f"{_shown(place)} hangs up before it hears anything: does it want another certificate? See "
                f"--certificate and --key ({_text_of(error)})"
            ) from error

    @contextmanager
    def download(self, path: str, silence: float) -> Iterator[HTTPResponse]:
        """The answer of the first server that gives one, to be read piece by piece.

        Args:
            silence: so many seconds it may take to the first piece, and from one to the next.

        Raises:
            End: none gives one in time.
        """
        deadline = time.monotonic() + self._timeout
        trouble = "no server was asked"
        while True:
            asked = Round(path)
            for place in self._places:
                try:
                    connection = self._connect(place, self._timeout)
                except ConnectionError as error:
                    trouble = str(error)
                    continue
                with closing(connection):
                    connection.sock.settimeout(silence)
                    try:
                        connection.request("GET", path, None, self._headers)
                        response = connection.getresponse()
                    except (OSError, HTTPException) as error:
                        trouble = _silence(place, error)
                        continue
                    if response.status < 300:
                        try:
                            yield response
                        except HTTPException as error:  # of an answer in pieces, as proxies make them
                            raise End(
                                NOT_APPLIED, f"{_shown(place)} broke off in the middle: {_text_of(error)}"
                            ) from error
                        return
                    answer = Answer(response)
                asked.take(_shown(place), answer)
                if answer.status == 503:
                    trouble = answer.error
            asked.end()
            if time.monotonic() + _PAUSE >= deadline:
                raise asked.over(trouble if asked.has_hope else trouble + self._hint)
            time.sleep(_PAUSE)

    def upload(self, place: tuple[str, int], path: str, body: BinaryIO, size: int, silence: float) -> Answer:
        """Send ``size`` bytes of ``body`` to one server; what it says, whatever that is.

        Raises:
            End: it cannot be reached, or nobody knows what became of it.
        """
        try:
            connection = self._connect(place, self._timeout)
        except ConnectionError as error:
            raise End(NOT_APPLIED, str(error)) from error
        connection.blocksize = _PIECE_BYTES
        with closing(connection):
            connection.sock.settimeout(silence)
            is_sent, nonce = False, os.urandom(8).hex()
            path += f"?receipt={nonce}"
            try:
                with suppress(ConnectionError):  # it may have refused before the end, and says so
                    connection.request("PUT", path, body, {**self._headers, "content-length": str(size)})
                    is_sent = True
                answer = Answer(connection.getresponse())
                if is_sent or answer.status < 300:  # a server restores nothing from a part of a backup
                    self._check_origin(place, answer, nonce)
                return answer
            except (OSError, HTTPException) as error:
                text = _silence(place, error)
                if is_sent:
                    raise End(UNKNOWN, f"{text}. It may have been done, or may still be") from error
                raise End(NOT_APPLIED, f"{text}. Nothing was changed") from error

    def leader(self) -> tuple[dict[str, Any], tuple[str, int]]:
        """What /v1/status has, and where the leader is reached: as it was named to us, or else as it says itself.

        Raises:
            End: nobody leads, or it cannot be reached.
        """
        deadline = time.monotonic() + self._timeout
        while True:
            found = self.ask("GET", "/v1/status").json()
            about = next((one for one in found["members"] if one["id"] == found["leader"]), None)
            if about is not None:
                break
            if time.monotonic() + _PAUSE >= deadline:  # an election takes less
                raise End(NOT_APPLIED, f"{found.get('headline', 'nobody leads')}: see pyraft status")
            time.sleep(_PAUSE)
        leads_at = None
        for place in self._places:
            if (there := self._who_is_at(place)) is not None:
                _check_of(found, _shown(place), there)
                if there["id"] == about["id"]:
                    leads_at = place
        if leads_at is not None:
            return found, leads_at
        try:
            place = split_address(reachable(about.get("clients"), about["address"]), "clients")
            self._connect(place, self._timeout).close()
        except (ConfigError, ConnectionError) as error:
            raise End(
                NOT_APPLIED, f"{about['id']} leads, and cannot be reached: {error}. Name it in --servers"
            ) from error
        # Behind a tunnel, or in a container, that may be a server of this machine's own.
        there = self._who_is_at(place)
        if there is None or there["id"] != about["id"]:
            raise End(
                NOT_APPLIED,
                f"{about['id']} leads, and somebody else answers at {_shown(place)}, where it says it is reached. "
                f"Name it in --servers. Nothing was changed",
            )
        _check_of(found, _shown(place), there)
        return found, place

    def _who_is_at(self, place: tuple[str, int]) -> dict[str, Any] | None:
        """What the member there says of itself; None if nobody does."""
        with suppress(ConnectionError, End, ValueError):
            told = self._ask_one(place, "GET", "/v1/status?alone", b"", None, _CONNECT_SECONDS).json()
            if isinstance(told, dict) and "id" in told:
                return told
        return None

    def follow(self, path: str) -> Iterator[dict[str, Any]]:
        """The events of a watch, for ever; another server goes on where one stopped, and its first one "begins"."""
        cursor, said = "", ""
        was_let_in = False
        while True:
            asked, trouble = Round(path), ""
            for place in list(self._places):
                try:
                    is_first = True
                    for id, data in self._listen(place, path, cursor, asked):
                        yield data | {"begins": is_first}
                        cursor, said, is_first = id or cursor, "", False
                except ConnectionError as error:
                    trouble = str(error)
                    # It may be starting again, and know a token that the others do not know yet.
                    asked.has_hope |= was_let_in
                was_let_in |= asked.has_hope
            asked.end()
            if trouble and not said:
                said = trouble
                tell(f"pyraft: {printable(trouble)}. It is tried again until Ctrl-C", sys.stderr)
            time.sleep(_PAUSE)

    def _listen(
        self, place: tuple[str, int], path: str, cursor: str, asked: Round
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """What the server at ``place`` tells behind ``cursor``.

        Raises:
            ConnectionError: it broke off, or there is no server.
            End: all servers would refuse.
        """
        connection = self._connect(place, self._timeout)
        try:
            connection.sock.settimeout(15.0)  # a sign of life comes every 5 s
            resume = {"last-event-id": cursor} if cursor else {}
            connection.request("GET", path, None, {**self._headers, **resume})
            response = connection.getresponse()
            if response.status >= 300:
                answer = Answer(response)
                asked.take(_shown(place), answer)
                if answer.status == 503:
                    raise ConnectionError(f"{_shown(place)}: {answer.error}")
                return
            asked.has_hope = True
            yield from _events(response)
            raise ConnectionError("it stops, or hears nothing of its cluster")
        except (OSError, HTTPException) as error:
            raise ConnectionError(_silence(place, error)) from error
        finally:
            connection.close()


def _check_of(cluster: dict[str, Any], place: str, there: dict[str, Any]) -> None:
    """See that the member at ``place`` belongs to ``cluster``: many clusters have an n1.

    Raises:
        End: it belongs to another one.
    """
    member = next((one for one in cluster["members"] if one["id"] == there["id"]), None)
    if member is None:
        is_other = bool(there.get("leader"))  # a member that was removed hears of none
    else:
        is_other = any(there[mark] != member[mark] for mark in _MARKS if mark in there and mark in member)
    if is_other:
        raise End(
            USAGE,
            f"{there['id']} at {place} belongs to another cluster than {cluster['asked']}, which was asked first: name "
            f"members of one cluster in --servers. Nothing was changed",
        )


def _silence(place: tuple[str, int], error: Exception) -> str:
    hint = " (a server with TLS does so: see --ca)" if type(error) is RemoteDisconnected else ""
    return f"{_shown(place)} gave no answer: {_text_of(error)}{hint}"


def _text_of(error: Exception) -> str:
    from ..client.wire import text_of  # here: it takes a while to load

    return text_of(error)


def _events(response: HTTPResponse) -> Iterator[tuple[str, dict[str, Any]]]:
    id = ""
    while (line := response.readline()).endswith(b"\n"):  # else it broke off
        name, _, value = line.decode().rstrip("\n").partition(": ")
        if name == "id":
            id = value
        elif name == "data":
            yield id, json.loads(value)
            id = ""


def key_path(key: str) -> str:
    """The address of a key."""
    if not key:
        raise End(USAGE, "a key has at least one character")
    return f"/v1/keys/{quote(checked_text('a key', key), safe='/')}"


def checked_text(what: str, text: str) -> str:
    """``text`` out of the command line.

    Raises:
        End: it has bytes that are no UTF-8.
    """
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise End(USAGE, f"{what} is text in UTF-8, and {text!r:.200} is none") from error
    return text


def _shown(place: tuple[str, int]) -> str:
    host, port = place
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def token_of(options: Namespace) -> str | None:
    """What ``--token`` says.

    Raises:
        End: it can be none.
    """
    # A file that it comes from ends with a line end.
    token: str = (options.token or "").strip("\ufeff \t\r\n")
    if not (token.isascii() and token.isprintable()):
        raise End(USAGE, "the token is no text of printable ASCII characters")  # it is a secret: not shown
    return token or None  # PYRAFT_TOKEN may be set and empty: then a certificate has to do
