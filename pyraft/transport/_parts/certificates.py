"""The certificates in force: read anew once their files have changed, and complained of before they end."""

from __future__ import annotations

import ssl
from base64 import b64decode
from calendar import timegm
from collections.abc import Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import NamedTuple

from ...core.runtime.threads import Runtime
from ...errors import ConfigError
from ..tls import Tls, build_context, certificates_in

_LOOK_EVERY = 60.0  # seconds between looks at the files, if nobody connects
_LOOK_AGAIN = 1.0  # if somebody does
_JUDGE_EVERY = 60 * 60.0
_HOUR = 60 * 60
_DAY = 24 * _HOUR
_SOON_DAYS = 21
_SHORT_LIVED_DAYS = 3
"""Certificates that are made anew all the time are complained of once a quarter of their time is left."""


class Period(NamedTuple):
    """When a certificate is valid; seconds since 1970."""

    begins: int
    ends: int
    last_day: str

    @property
    def soon(self) -> int:
        """So many seconds before the end it is time to see to it."""
        lasts = self.ends - self.begins
        return lasts // 4 if lasts <= _SHORT_LIVED_DAYS * _DAY else _SOON_DAYS * _DAY


class Identity(NamedTuple):
    """The DER-encoded fields that tell whose a certificate is and who signed it."""

    issuer: bytes
    subject: bytes
    public_key: bytes


class Certificates:
    """Those of one transport.  Any thread.

    Attributes:
        tls: in force now; replaced whole.
    """

    def __init__(self, runtime: Runtime, tls: Tls, *, for_client: bool = False) -> None:
        if not tls.certificate and not for_client:
            raise ConfigError(
                "tls: a server needs a certificate and a private_key; only a client can use a CA alone"
            )
        self.tls = tls
        self._runtime = runtime
        self._lock = runtime.lock()
        self._stamp = tls.stamp()
        self._looked_at = runtime.now()
        self._unusable = ""  # why the newest files are not in force
        self._problems: tuple[str, ...] = ()
        self._judged_at = -inf

    def current(self) -> Tls:
        """Those in force, after a look at the files.  May read them."""
        if self.tls.files is not None and self._runtime.now() - self._looked_at >= _LOOK_AGAIN:
            self._look()
        return self.tls

    def problems(self) -> Sequence[str]:
        """What to see to.  Never blocks."""
        now = self._runtime.now()
        if self.tls.files is not None and now - self._looked_at >= _LOOK_EVERY:
            self._looked_at = now  # before the thread runs: one is enough
            with suppress(RuntimeError):  # no thread to be had now
                self._runtime.spawn("pyraft-certificates", self._look)
        if now - self._judged_at >= _JUDGE_EVERY:
            self._judged_at = now
            self._problems = tuple(self._judge())
        return self._problems

    def _look(self) -> None:
        with self._lock:
            self._looked_at = self._runtime.now()
            files, stamp = self.tls.files, self.tls.stamp()
            if files is None or stamp == self._stamp:
                return
            self._stamp = stamp
            try:
                new = self.tls.reloaded()
                build_context(new, "client port")  # This context uses every file.
            except (ConfigError, OSError) as error:  # perhaps one of them is still to come
                self._stamp = ()  # look again: perhaps too many files were open
                self._unusable = f"new certificates are not taken, and the old ones stay in force: {error}"
            else:
                self.tls, self._unusable = new, ""
            self._judged_at = -inf

    def _judge(self) -> Iterator[str]:
        if self._unusable:
            yield self._unusable
        today = self._runtime.wall_time_ns() // 1_000_000_000
        names = ("the certificate", "the authority's certificate")
        files = self.tls.files
        for name, path, pem, pick in (
            (names[0], files and files[0], self.tls.certificate, min),  # all of a chain are needed
            (names[1], files and files[2], self.tls.ca, max),  # an old one may stand beside its successor
            ("the client CA certificate", self.tls.client_ca_file, self.tls.client_ca or b"", max),
        ):
            periods = list(_periods(pem))
            if not periods:
                continue
            period = pick(periods, key=lambda one: one.ends)
            left = period.ends - today
            if left > period.soon:
                continue
            where = f" in {path}" if path else ""
            soon = f"in {left // _DAY} days" if left >= 2 * _DAY else f"in {left // _HOUR} hours"
            when = f"ends on {period.last_day}, {soon}" if left > 0 else f"ended on {period.last_day}"
            advice = (
                "put a new one there, which is taken without a restart"
                if path
                else "renew it, and start again"
            )
            effect = "no server lets this one in" if name in names else "its clients are rejected"
            yield f"{name}{where} {when}, and then {effect}: {advice}"


def _periods(pem: bytes) -> Iterator[Period]:
    for block in certificates_in(pem):
        with suppress(ValueError, IndexError):  # whoever uses it will say what is wrong with it
            yield period_of(ssl.PEM_cert_to_DER_cert(block))


def period_of(der: bytes) -> Period:
    """When the certificate ``der`` is valid.

    Raises:
        ValueError, IndexError: it is none.

    Source: RFC 5280, 4.1.
    """
    _, _, _, validity, *_ = _fields(der)
    _, at, _ = _element(validity, 0)
    begins, _, at = _time(validity, at)
    ends, day, _ = _time(validity, at)
    return Period(begins, ends, day)


def identities(pem: bytes) -> list[Identity]:
    """Return the identity of each well-formed certificate in ``pem``, in order."""
    found = []
    for block in certificates_in(pem):
        with suppress(ValueError, IndexError):
            _, _, issuer, _, subject, public_key = _fields(b64decode(block.split("-----")[2]))
            found.append(Identity(issuer, subject, public_key))
    return found


def _fields(der: bytes) -> Iterator[bytes]:
    """Yield serialNumber, signature, issuer, validity, subject and subjectPublicKeyInfo (RFC 5280, 4.1)."""
    _, at, _ = _element(der, 0)  # Certificate
    _, at, _ = _element(der, at)  # TBSCertificate
    tag, _, end = _element(der, at)
    if tag == 0xA0:  # version; older ones have none
        at = end
    for _ in range(6):
        _, _, end = _element(der, at)
        yield der[at:end]
        at = end


def _element(der: bytes, at: int) -> tuple[int, int, int]:
    """Tag, and where the content begins and ends."""
    tag, length, begin = der[at], der[at + 1], at + 2
    if length & 0x80:
        begin += length & 0x7F
        length = int.from_bytes(der[at + 2 : begin], "big")
    return tag, begin, begin + length


def _time(der: bytes, at: int) -> tuple[int, str, int]:
    tag, begin, end = _element(der, at)
    text = der[begin:end].decode("ascii")
    if tag == 0x17:  # UTCTime has two digits of the year
        text = ("19" if text[:2] >= "50" else "20") + text
    year = int(text[:4])
    month, day, hour, minute, second = (int(text[place : place + 2]) for place in range(4, 14, 2))
    return timegm((year, month, day, hour, minute, second)), f"{text[:4]}-{text[4:6]}-{text[6:8]}", end
