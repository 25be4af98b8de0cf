"""Tests for certificate expiry warnings, and for reloading certificate files while a server runs."""

import resource
import shutil
import time
from contextlib import contextmanager

import pytest

from pyraft import ConfigError, Server, TransportError
from pyraft.messages import AppendEntriesRequest, AppendEntriesResponse, RpcHeader
from pyraft.runtime.threads import ThreadRuntime
from pyraft.transport import GrpcTransport, TcpTransport, Tls
from pyraft.transport.tls import Certificates
from tests.support.authorities import Authority
from tests.support.certificates import make_tls
from tests.support.clusters import Cluster, eventually

FILES = ("cert.pem", "key.pem", "ca.pem")
DAY = 24 * 60 * 60


def in_folder(home, name, days=2):
    """Create certificate files in ``home / name`` and return their TLS settings."""
    folder = home / name
    folder.mkdir()
    make_tls(folder, name, days)
    return Tls.from_files(*(folder / file for file in FILES))


class FastForwardRuntime(ThreadRuntime):
    """A runtime whose clocks run ``ahead`` seconds ahead."""

    ahead = 0.0

    def wall_time_ns(self):
        return int((time.time() + self.ahead) * 1e9)

    def now(self):
        return super().now() + self.ahead


@pytest.mark.parametrize(("days", "quiet", "warned"), [(90, 60, 70), (2, 1, 1.6)])
def test_expiry_is_reported_in_advance_with_file_and_date(tmp_path, days, quiet, warned):
    tls = in_folder(tmp_path, "a", days)
    runtime = FastForwardRuntime()
    certificates = Certificates(runtime, tls)
    assert certificates.problems() == ()
    runtime.ahead = quiet * DAY
    assert certificates.problems() == ()

    runtime.ahead = warned * DAY
    problems = certificates.problems()

    ends = time.strftime("%Y-%m-%d", time.gmtime(time.time() + days * DAY))
    assert ends in problems[0]
    assert str(tls.files[0]) in problems[0]
    runtime.ahead = (days + 1) * DAY
    assert "expired on" in certificates.problems()[0]


class Echo:
    def receive(self, rpc):
        rpc.respond(AppendEntriesResponse(RpcHeader("b", "b"), 1, 0, True))

    def receive_snapshot(self, request, source):
        raise NotImplementedError


@pytest.mark.parametrize("make", [TcpTransport, GrpcTransport])
def test_both_sides_reload_certificates_without_a_restart(make, tmp_path, monkeypatch):
    monkeypatch.setattr("pyraft.transport.tls._MIN_RELOAD_INTERVAL", 0.0)
    monkeypatch.setattr("pyraft.transport.tls._RELOAD_INTERVAL", 0.0)
    tls, renewed, untrusted = (in_folder(tmp_path, name) for name in ("old", "new", "stranger"))
    here, there = (make("127.0.0.1:0", tls=tls) for _ in range(2))
    client = make("127.0.0.1:0", tls=renewed)
    foreign = make("127.0.0.1:0", tls=untrusted)
    peer = Server("b", there.local_address)
    request = AppendEntriesRequest(RpcHeader("a", "a"), 1)
    try:
        there.serve(Echo())
        assert here.call(peer, request, 20).success
        with pytest.raises(TransportError):
            client.call(peer, request, 2)

        shutil.copy(renewed.files[1], tls.files[1])  # replace the files one at a time, as an operator would
        here.problems()
        shutil.copy(renewed.files[0], tls.files[0])
        shutil.copy(renewed.files[2], tls.files[2])

        def answers(transport):
            transport.problems()  # a running server calls this periodically
            transport.forget(peer)
            try:
                return transport.call(peer, request, 2).success
            except TransportError:
                return False

        eventually(lambda: answers(client), "the new certificates are accepted")
        eventually(lambda: answers(here), "the other side presents the new certificates")
        assert not answers(foreign)
    finally:
        for transport in (here, there, client, foreign):
            transport.close()


@contextmanager
def no_file_can_be_opened():
    """Make every ``open`` fail. Unlike file permissions, this also works for root."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_unreadable_certificate_files_are_reloaded_once_readable(tmp_path):
    """An operator may ``chown`` a key after copying it, which changes neither its size nor its mtime."""
    tls, renewed = in_folder(tmp_path, "old"), in_folder(tmp_path, "new")
    runtime = FastForwardRuntime()
    certificates = Certificates(runtime, tls)
    for new, old in zip(renewed.files, tls.files, strict=True):
        shutil.copy(new, old)

    runtime.ahead = 10
    with no_file_can_be_opened():
        assert certificates.current() is tls
    assert "the old ones remain in use" in certificates.problems()[0]

    runtime.ahead = 20
    assert certificates.current().certificate == renewed.certificate
    assert certificates.problems() == ()


def test_error_names_the_missing_certificate_file(tmp_path):
    with pytest.raises(ConfigError, match=r"cannot read .*no\.pem: No such file"):
        Tls.from_files(tmp_path / "no.pem", tmp_path / "key.pem", tmp_path / "ca.pem")


def test_server_warns_at_startup_about_a_certificate_that_expires_soon(tmp_path, caplog):
    tls = in_folder(tmp_path, "a", 10)

    class Secured(Cluster):
        def transport(self, id):
            return TcpTransport("127.0.0.1:0", tls=tls)

    with Secured(["n1"]) as cluster:
        raft = cluster.start().members["n1"].raft
        eventually(lambda: str(tls.files[0]) in caplog.text, "the problem is reported")
        assert str(tls.files[0]) in raft.status().problems[0]


def test_certificates_with_a_byte_order_mark_and_indentation_are_accepted(tmp_path):
    tls = in_folder(tmp_path, "a")
    for file in tls.files:
        file.write_text(file.read_text().replace("\n", "\r\n    "), encoding="utf-8-sig")
    for transport in (GrpcTransport, TcpTransport):
        transport("127.0.0.1:0", tls=Tls.from_files(*tls.files)).close()


@pytest.mark.parametrize("faulty", range(3))
def test_a_tls_error_names_the_faulty_file_and_its_cause(tmp_path, faulty):
    files = in_folder(tmp_path, "a").files
    file, text = files[faulty], files[faulty].read_text()
    lines = text.splitlines(keepends=True)
    mistakes = {
        text.encode("utf-16"): "UTF-16",
        b"a note": "not PEM",
        "".join([lines[0], *lines[2:]]).encode(): "cannot be parsed|no usable certificate",
        files[faulty != 1].read_bytes(): "no '-----BEGIN PRIVATE KEY-----' line|no usable certificate",
    }
    for content, cause in mistakes.items():
        file.write_bytes(content)
        with pytest.raises(ConfigError, match=cause) as raised:
            TcpTransport("127.0.0.1:0", tls=Tls.from_files(*files))
        assert [each for each in files if str(each) in str(raised.value)] == [file]


def test_a_key_of_another_certificate_has_its_own_error(tmp_path):
    (certificate, _, ca), key = in_folder(tmp_path, "a").files, in_folder(tmp_path, "b").files[1]
    with pytest.raises(ConfigError, match=f"{key} and the certificate in {certificate} do not match"):
        GrpcTransport("127.0.0.1:0", tls=Tls.from_files(certificate, key, ca))


@pytest.mark.parametrize("make", [TcpTransport, GrpcTransport])
@pytest.mark.parametrize("usage", ["serverAuth", "clientAuth"])
def test_certificate_for_only_one_direction_is_reported(tmp_path, make, usage):
    ca = Authority(tmp_path, "members")
    certificate, key = ca.issue("n1", f"extendedKeyUsage={usage}")
    transport = make("127.0.0.1:0", tls=Tls.from_files(certificate, key, ca.file))
    try:
        (problem,) = transport.problems()
    finally:
        transport.close()

    assert str(certificate) in problem
    assert "serverAuth and clientAuth" in problem


def test_certificate_from_another_ca_is_reported_only_for_a_member(tmp_path):
    tls = Tls.from_files(*Authority(tmp_path, "clients").issue("n1"), Authority(tmp_path, "members").file)

    assert "issuer" in Certificates(ThreadRuntime(), tls).problems()[0]
    assert Certificates(ThreadRuntime(), tls, for_client=True).problems() == ()


def test_each_renewed_certificate_is_checked_for_client_auth(tmp_path):
    ca, runtime = Authority(tmp_path, "members", Authority(tmp_path, "root")), FastForwardRuntime()
    certificates = Certificates(runtime, ca.tls("n1"))

    for usage, problems in ("serverAuth", 1), ("serverAuth,clientAuth", 0):
        certificate, _ = ca.issue("n1", f"extendedKeyUsage={usage}")
        runtime.ahead += 10
        assert certificates.current().certificate == certificate.read_bytes()
        assert len(certificates.problems()) == problems


def test_expiry_is_reported_within_seconds(tmp_path):
    runtime = FastForwardRuntime()
    certificates = Certificates(runtime, in_folder(tmp_path, "a"))
    runtime.ahead = 2 * DAY - 30
    assert "within an hour" in certificates.problems()[0]
    runtime.ahead += 35
    assert "expired" in certificates.problems()[0]


def test_a_certificate_is_reported_and_not_loaded_until_it_is_valid(tmp_path):
    ca, runtime = Authority(tmp_path, "members"), FastForwardRuntime()
    old = ca.tls("n1")
    certificates, issued = Certificates(runtime, old), int(time.time())
    eventually(lambda: time.time() > issued + 1.1)
    new = ca.tls("n1")

    runtime.ahead, runtime.wall_time_ns = 10, lambda: issued * 10**9
    assert certificates.current() is old
    assert "not yet valid" in certificates.problems()[0]
    assert "not yet valid" in Certificates(runtime, new).problems()[0]

    runtime.ahead, runtime.wall_time_ns = 20, time.time_ns
    assert certificates.current() == new
    assert certificates.problems() == ()
