"""The CLI's requests to a cluster: the client's HTTP layer and retry policy, without a session, with exit codes."""

from __future__ import annotations

import json
import re
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPResponse, RemoteDisconnected
from itertools import count
from typing import TYPE_CHECKING, Any, BinaryIO, TypeVar
from urllib.parse import quote

from .._addresses import reachable, split_address
from ..client.http.endpoints import Servers, places_of
from ..client.http.retry import RetryPolicy, is_for_another, reason_of
from ..client.http.transport import (
    CONNECT_SECONDS,
    HandshakeRejectedError,
    HttpWire,
    Place,
    Question,
    Refused,
    Reply,
    new_nonce,
    parse_events,
)
from ..errors import ConfigError, NotDeliveredError, TransportError
from ..runtime import ThreadRuntime
from .exit_codes import NO, NOT_APPLIED, UNKNOWN, USAGE, End
from .output import printable, tell, unwrapped

if TYPE_CHECKING:
    import ssl

T = TypeVar("T")

DEFAULT_SERVERS = "127.0.0.1:7100,127.0.0.1:7101,127.0.0.1:7102"
"""The client addresses of ``pyraft dev``."""

DEFAULT_SECONDS = 10.0

_PAUSE = 0.2
_GRACE_SECONDS = 2.0
"""Time for the response to arrive after the server's own timeout has expired."""
_WATCH_SILENCE_SECONDS = 15.0
"""A server sends a keepalive every 5 seconds."""
_MARKS = ("run", "pid", "clients")
"""The status fields that distinguish two members with the same id. Older servers do not report ``run``."""

CODES = {
    **dict.fromkeys((404, 409, 410, 412), NO),
    **dict.fromkeys((408, 429, 503, 507), NOT_APPLIED),
    501: USAGE,  # The cluster runs a custom state machine without keys, locks or queues.
}
"""The exit code for each HTTP status."""
_NAMED = ("/v1/keys/", "/v1/members/")
"""Under these paths, 404 means that the key or member does not exist. Elsewhere it means an unknown route."""


def code_of(status: int, codes: Mapping[int, int] = CODES) -> int:
    """Return the exit code for an HTTP status.

    An unlisted 5xx, such as a proxy's 524, leaves the outcome unknown.
    """
    return codes.get(status, UNKNOWN if status >= 500 else USAGE)


class Cluster:
    """The servers listed in ``--servers``.

    Requests have no session, so a write is retried only if it provably was not applied: it was never sent, or
    a server rejected it. Any other failure of a write exits with UNKNOWN.
    """

    def __init__(self, options: Namespace) -> None:
        """Read ``--servers``, ``--timeout``, ``--token`` and the TLS options.

        Raises:
            ExitError: An option is invalid.
        """
        self._runtime = ThreadRuntime()
        try:
            places = places_of(unwrapped(options.servers), "--servers")
        except ConfigError as error:
            raise End(USAGE, str(error)) from error
        self._servers = Servers(map(str, places), False, self._runtime, in_order=True)
        self._retry = RetryPolicy(self._servers, self._runtime, "cli", fail_fast=True)
        self._timeout: float = options.timeout or DEFAULT_SECONDS
        self._hint = ""
        if options.servers == DEFAULT_SERVERS:
            self._hint = (
                ". These are the default addresses of `pyraft dev`; start it, or specify other servers "
                "with --servers"
            )
        context, connect_seconds = tls_contexts(options), min(self._timeout, CONNECT_SECONDS)
        self._new_wire = partial(HttpWire, self._runtime, token_of(options), context, connect_seconds)

    def ask(
        self,
        method: str,
        path: str,
        body: bytes = b"",
        headers: Mapping[str, str] | None = None,
        patience: float = 0.0,
    ) -> Reply:
        """Send a request, with failover, and return the successful response.

        Args:
            min_timeout: Seconds that a reachable server may take, even if less of ``--timeout`` remains.

        Raises:
            ExitError: The request was rejected, timed out, or has an unknown outcome.
        """
        is_write = method != "GET"

        def attempt(place: Place, left: float) -> Reply:
            seconds = max(left, 0.1, patience)
            target = f"{path}{'&' if '?' in path else '?'}timeout={seconds:.3f}"
            question = Question(method, target, body, headers or {}, wants_receipt=is_write)
            reply = self._send(place, question, seconds + _GRACE_SECONDS)
            if is_write:
                self._check_origin(place, reply, returns_number="?add=" in path)
            elif reply.status == 200 and _is_page(reply):  # Treat it like a server that denies access.
                raise Refused(
                    Reply(421, {}, b"received an HTML page; check that --servers lists pyraft servers")
                )
            if reply.status >= 300:
                raise Refused(reply)
            return reply

        return self._with_failover(path, attempt, can_repeat=not is_write)

    def get_json(self, path: str) -> Any:
        """GET ``path`` with failover, and return the decoded body."""
        return json.loads(self.ask("GET", path).body)

    def _send(self, place: Place, question: Question, seconds: float) -> Reply:
        # Use a new connection: if a server closed an idle one just then, a write's outcome would be unknown.
        with closing(self._new_wire()) as wire:
            return wire.ask(place, question, seconds)

    def _with_failover(self, path: str, attempt: Callable[[Place, float], T], can_repeat: bool = True) -> T:
        """Call ``attempt`` with a server and the remaining seconds until it succeeds.

        Every server gets one attempt, even if an earlier one used up the timeout.
        """
        deadline = time.monotonic() + self._timeout
        code, trouble, denial, hint = NOT_APPLIED, "", "", self._hint
        for attempts in count(1):
            place = self._retry.place
            try:
                result = attempt(place, deadline - time.monotonic())
            except Refused as refused:
                reply = refused.reply
                self._exit_if_final(place, path, reply, can_repeat)
                if reply.is_closed_to_us:
                    denial = f"{place}: {reason_of(reply)}"
                else:
                    code, trouble, hint = code_of(reply.status), reason_of(reply), ""
            except TransportError as error:
                code, trouble = NOT_APPLIED, _explain(error)
                if not can_repeat and not isinstance(error, NotDeliveredError):
                    raise End(UNKNOWN, f"{trouble}. The request may have been applied") from error
                self._retry.record_unreachable(place)
            else:
                self._retry.record_success()
                return result
            is_first_pass = attempts < len(self._servers.all)
            if not is_first_pass and time.monotonic() >= deadline:
                break
            self._retry.rotate(0.0 if is_first_pass else min(_PAUSE, deadline - time.monotonic()))
        raise End(code, ". ".join(filter(None, (trouble + hint, denial))))

    def _exit_if_final(self, place: Place, path: str, reply: Reply, can_repeat: bool = True) -> None:
        if reply.status == 404 and path.startswith(_NAMED):
            raise End(NO, reason_of(reply))
        if self._retry.is_final(place, reply, can_repeat=can_repeat):
            source = f"{place}: " if reply.is_closed_to_us else ""
            raise End(code_of(reply.status), source + reason_of(reply))

    def _check_origin(self, place: Place, reply: Reply, returns_number: bool = False) -> None:
        """Exit with UNKNOWN unless the response to a write comes from a server rather than a proxy.

        A proxy that forwarded the write and lost the response can return any status and any body.
        """
        if reply.status < 300:
            is_number = reply.status == 200 and re.fullmatch(rb"-?\d{1,20}\n", reply.body)
            is_genuine = bool(is_number) if returns_number else reply.status == 204
        else:
            is_genuine = reply.has_receipt or self._is_from_old_server(place, reply)
        if not is_genuine:
            raise End(
                UNKNOWN,
                f"{place} returned status {reply.status}, possibly from a proxy: {reason_of(reply)}. The "
                "request may have been applied",
            )

    def _is_from_old_server(self, place: Place, reply: Reply) -> bool:
        """Return whether ``response`` is a definite rejection by a server that predates receipts.

        Proxies return the retryable statuses when they lose a response, so these never count without a
        receipt.
        """
        if is_for_another(reply) or not {"error"} <= reply.details.keys() <= {"error", "found", "leader"}:
            return False
        # Every version quotes an unknown path in its 404, and only an old one omits the receipt.
        path = f"/v1/{new_nonce()}"
        try:
            probe = self._send(place, Question("GET", path, wants_receipt=True), CONNECT_SECONDS)
        except TransportError:
            return False
        return [*probe.details] == ["error"] and reason_of(probe).endswith(f"{path}'")

    @contextmanager
    def download(self, path: str, silence: float) -> Iterator[HTTPResponse]:
        """Yield the first successful response, to be read in chunks at most ``idle_timeout`` seconds apart.

        Raises:
            ExitError: No server responded in time, or the response was cut off.
        """
        try:
            with ExitStack() as stack:

                def attempt(place: Place, left: float) -> HTTPResponse:
                    return stack.enter_context(
                        self._new_wire().download(place, Question("GET", path), silence)
                    )

                yield self._with_failover(path, attempt)
        except TransportError as error:
            raise End(NOT_APPLIED, str(error)) from error

    def upload(self, place: Place, path: str, body: BinaryIO, size: int, silence: float) -> Reply:
        """Send ``size`` bytes of ``body`` to one server, once, and return its response or rejection.

        Raises:
            ExitError: The server is unreachable, or the outcome is unknown.
        """
        try:
            reply = self._new_wire().upload(place, path, body, size, silence)
        except Refused as refused:  # A server applies nothing of an incomplete body, whoever rejected it.
            return refused.reply
        except NotDeliveredError as error:
            raise End(NOT_APPLIED, f"{_explain(error)}. Nothing was changed") from error
        except TransportError as error:
            raise End(
                UNKNOWN, f"{_explain(error)}. The request may have been applied, or may still be"
            ) from error
        self._check_origin(place, reply)
        return reply

    def leader(self) -> tuple[dict[str, Any], Place]:
        """Return the cluster's status and the leader's endpoint.

        An address from ``--servers`` is preferred over the one that the leader advertises.

        Raises:
            ExitError: There is no leader, the leader is unreachable, or the servers belong to different
                clusters.
        """
        deadline = time.monotonic() + self._timeout
        while True:
            found = self.get_json("/v1/status")
            about = next((one for one in found["members"] if one["id"] == found["leader"]), None)
            if about is not None:
                break
            if time.monotonic() + _PAUSE >= deadline:  # An election normally finishes within the timeout.
                raise End(
                    NOT_APPLIED, f"{found.get('headline', 'the cluster has no leader')}; see `pyraft status`"
                )
            time.sleep(_PAUSE)
        leads_at = None
        for place in self._servers.all:
            if (there := self._who_is_at(place)) is not None:
                _check_of(found, place, there)
                if there["id"] == about["id"]:
                    leads_at = place
        if leads_at is not None:
            return found, leads_at
        try:
            place = Place(*split_address(reachable(about.get("clients"), about["address"]), "clients"))
            self._send(place, Question("GET", "/v1/health"), CONNECT_SECONDS)
        except (ConfigError, TransportError) as error:
            raise End(
                NOT_APPLIED,
                f"leader {about['id']} is unreachable: {_explain(error)}. Add its address to --servers",
            ) from error
        # Through a tunnel or from a container, the advertised address may lead to an unrelated local server.
        there = self._who_is_at(place)
        if there is None or there["id"] != about["id"]:
            raise End(
                NOT_APPLIED,
                f"leader {about['id']} advertises {place}, but a different server responds there. Add the "
                "leader's address to --servers. Nothing was changed",
            )
        _check_of(found, place, there)
        return found, place

    def _who_is_at(self, place: Place) -> dict[str, Any] | None:
        """Return the status of the member at ``endpoint``, or None if no member responds there."""
        with suppress(TransportError):
            told = self._send(
                place, Question("GET", "/v1/status?alone"), CONNECT_SECONDS + _GRACE_SECONDS
            ).details
            if "id" in told:
                return told
        return None

    def follow(self, path: str) -> Iterator[dict[str, Any]]:
        """Yield the events of a watch indefinitely, resuming on another server after a failure.

        The first event of each connection has ``begins`` set.
        """
        wire, cursor, trouble = self._new_wire(), "", ""
        failures, was_let_in, is_reported = 0, False, False
        while True:
            place = self._retry.place
            question = Question("GET", path, headers={"last-event-id": cursor} if cursor else {})
            try:
                events = parse_events(wire.follow(place, question, _WATCH_SILENCE_SECONDS))
                for number, (id, data) in enumerate(events):
                    self._retry.record_success()
                    cursor, failures, was_let_in, is_reported = id or cursor, 0, True, False
                    yield data | {"begins": number == 0}
                trouble = (
                    f"{place} closed the stream: it is shutting down or has lost contact with its cluster"
                )
            except Refused as refused:
                self._exit_if_final(place, path, refused.reply)
                if not refused.reply.is_closed_to_us:
                    trouble, was_let_in = f"{place}: {reason_of(refused.reply)}", True
            except TransportError as error:
                trouble = _explain(error)
                # After an earlier success, this server may be restarting and accept a token that the others
                # do not know.
                if not was_let_in:
                    self._retry.record_unreachable(place)
            failures += 1
            if trouble and not is_reported and failures >= len(self._servers.all):
                is_reported = True
                tell(f"pyraft: {printable(trouble)}. Retrying until interrupted with Ctrl-C", sys.stderr)
            self._retry.rotate(_PAUSE)


def _check_of(cluster: dict[str, Any], place: Place, there: dict[str, Any]) -> None:
    """Verify that the member at ``endpoint`` belongs to ``cluster``.

    Ids such as n1 are not unique across clusters.

    Raises:
        ExitError: The member belongs to another cluster.
    """
    member = next((one for one in cluster["members"] if one["id"] == there["id"]), None)
    if member is None:
        is_other = bool(there.get("leader"))  # A removed member of this cluster would know no leader.
    else:
        is_other = any(there[mark] != member[mark] for mark in _MARKS if mark in there and mark in member)
    if is_other:
        raise End(
            USAGE,
            f"{there['id']} at {place} is not in the same cluster as {cluster['asked']}, which responded "
            "first. List members of only one cluster in --servers. Nothing was changed",
        )


def _is_page(reply: Reply) -> bool:
    """Return whether ``response`` is an HTML page, which some web servers return for every path."""
    return reply.headers.get("content-type", "").lower().startswith("text/html")


def _explain(error: Exception) -> str:
    """Return the text of ``error``, with the option that may fix it."""
    if isinstance(error, HandshakeRejectedError):
        return f"{error}. See --certificate and --key"
    if type(error.__cause__) is RemoteDisconnected:
        return f"{error} (the server may require TLS; see --ca)"
    return str(error)


def key_path(key: str) -> str:
    """Return the URL path of a key."""
    if not key:
        raise End(USAGE, "the key must not be empty")
    return f"/v1/keys/{quote(checked_text('the key', key), safe='/')}"


def checked_text(what: str, text: str) -> str:
    """Validate a command-line argument and return it.

    Raises:
        ExitError: The argument is not valid UTF-8.
    """
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise End(USAGE, f"{what} must be valid UTF-8, got {text!r:.200}") from error
    return text


def token_of(options: Namespace) -> str | None:
    """Return the bearer token from ``--token`` or ``PYRAFT_TOKEN``, or None if there is none.

    Raises:
        ExitError: The token contains invalid characters.
    """
    # A token that was read from a file may have a byte order mark and a trailing newline.
    token: str = (options.token or "").strip("\ufeff \t\r\n")
    if not (token.isascii() and token.isprintable()):
        raise End(USAGE, "the token must consist of printable ASCII characters")  # Never show a secret.
    # An empty PYRAFT_TOKEN means no token, which leaves authentication to the certificate.
    return token or None


def tls_contexts(options: Namespace) -> Callable[[], ssl.SSLContext] | None:
    """Return the source of TLS contexts for new connections, or None if TLS is off.

    Raises:
        ExitError: The TLS options or files are invalid.
    """
    if not options.ca:
        if options.certificate or options.private_key:
            raise End(
                USAGE,
                "--certificate and --key need --ca; without it, the connection would not be encrypted",
            )
        return None
    # Import late: commands without TLS do not need these.
    from ..client.http.tls import Contexts
    from ..transport.tls import Tls, certificates_in
    from .process import find_place

    if not certificates_in(_read("--ca", options.ca)):
        raise End(
            USAGE, f"--ca {options.ca!r} contains no certificate; expected the CA certificate in PEM format"
        )
    key, files = None, f"--ca {options.ca!r}"
    if options.certificate:
        key = options.private_key or options.certificate
        files = f"--certificate {options.certificate!r}, --key {key!r} and {files}"
        _read("--certificate", options.certificate)
        if b"PRIVATE KEY-----" not in _read("--key", key):
            raise End(USAGE, f"there is no private key in {key!r}; specify the key file with --key")
        find_place()
    try:
        return Contexts(Tls.from_files(options.certificate, key, options.ca), ThreadRuntime())
    except ConfigError as error:
        raise End(USAGE, f"{files}: {error}") from error


def _read(option: str, path: str) -> bytes:
    """Read a PEM file, accepting the encodings in which Windows tools save text."""
    from ..transport.tls import as_utf8

    try:
        with open(path, "rb") as file:
            pem = as_utf8(file.read())
    except OSError as error:
        raise End(USAGE, f"failed to read {option} {path!r}: {error.strerror}") from error
    if b"-----BEGIN" not in pem:
        raise End(USAGE, f"{option} {path!r} is not a PEM file: it has no '-----BEGIN ...' line")
    return pem
