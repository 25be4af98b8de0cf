"""The certificates that are derived from a secret."""

import ssl
import subprocess
import sys
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import pytest

from pyraft import ConfigError
from pyraft.cli import main
from pyraft.runtime import ThreadRuntime
from pyraft.transport import Tls
from pyraft.transport.tls import (
    Certificates,
    build_context,
    checks_hosts,
    identities,
    load_secret,
    secrets_of,
)
from tests.support.certificates import make_tls
from tests.support.tokens import OTHER_SECRET, SECRET


def connects(client, server_tls, host="10.0.0.1"):
    """Return whether a handshake in memory succeeds."""
    requests, responses = ssl.MemoryBIO(), ssl.MemoryBIO()
    caller = client.wrap_bio(responses, requests, server_hostname=host)
    callee = build_context(server_tls, "member port").wrap_bio(requests, responses, server_side=True)
    try:
        for side in (caller, callee) * 3:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError:
        return False
    return True


@pytest.mark.parametrize("end", ["\n", "\r\n"])
def test_a_comment_in_the_file_ends_with_its_line(tmp_path, end):
    lines = ["# Créé en mai", f"{SECRET}  # Don't keep this", f"#{OTHER_SECRET}", OTHER_SECRET]
    for count, expected in (3, (SECRET,)), (4, (SECRET, OTHER_SECRET)):
        (tmp_path / "secret").write_bytes(end.join(lines[:count]).encode())
        assert secrets_of(load_secret(tmp_path / "secret")) == expected


def test_the_key_and_the_name_of_the_ca_are_a_wire_format():
    tls = Tls.from_secret(bytes(range(32)).hex())
    (ca,), (member,) = identities(tls.ca), identities(tls.certificate)
    digest = "619a7ac9fd2d7d5616cf2421b38fc4a0d32ad15c885f87ff7806c1804b93a092"

    assert sha256(ca.public_key).hexdigest() == digest
    name = bytes.fromhex("30293127302506035504030c1e") + b"pyraft secret 619a7ac9fd2d7d56"
    assert ca.subject == ca.issuer == member.issuer == name
    assert member.subject.endswith(b"\x06pyraft")


@pytest.mark.parametrize("form", ["{}\n", "{}\r\n", "\ufeff{}", '"{}"', " '{}' "])
def test_a_secret_is_the_same_however_it_was_saved(tmp_path, form):
    (tmp_path / "secret").write_text(text := form.format(SECRET.upper()), encoding="utf-8")

    assert secrets_of(Tls.from_secret(text)) == secrets_of(load_secret(tmp_path / "secret")) == (SECRET,)


@pytest.mark.parametrize(
    "text",
    [
        *("", " \n", "/etc/pyraft/secret", "${PYRAFT_SECRET}", "#" * 64, "0" * 64, "0123456789abcdef" * 4),
        *(SECRET[:-1], SECRET + "00", f"{SECRET} changeme", f"{SECRET}\n" * 9),
        *(None, SECRET.encode(), Path("secret")),
    ],
    ids=lambda text: repr(text)[-20:],
)
def test_anything_else_is_refused_and_never_quoted(text):
    with pytest.raises(ConfigError, match="secret") as raised:
        Tls.from_secret(text)
    assert SECRET[:16] not in str(raised.value)


def test_the_error_of_a_secret_file_names_the_file_but_no_secret(tmp_path):
    file = tmp_path / "secret"
    for content, cause in (SECRET.encode("utf-16"), "UTF-16"), (b"", "it is empty"), (b"abc", "3 digits"):
        file.write_bytes(content)
        with pytest.raises(ConfigError, match=f"{file}.*{cause}"):
            load_secret(file)
    with pytest.raises(ConfigError, match="larger than"):
        load_secret("/dev/zero")
    with pytest.raises(ConfigError, match="looks like the secret$"):
        load_secret(SECRET)
    assert SECRET not in repr(Tls.from_secret(SECRET))


def test_only_neighboring_steps_of_a_rotation_trust_each_other():
    texts = [SECRET, f"{SECRET} {OTHER_SECRET}", f"{OTHER_SECRET}\n{SECRET}", OTHER_SECRET]
    for first, ours in enumerate(texts):
        client = build_context(Tls.from_secret(ours), "connect")
        trusted = [connects(client, Tls.from_secret(theirs)) for theirs in texts]
        assert trusted == [abs(first - second) <= 1 for second in range(4)]


def test_a_strict_client_accepts_the_listed_hosts_and_nothing_expires(tmp_path):
    tls = Tls.from_secret(SECRET, hosts=["db1.example.", "[::1]", "0.0.0.0", "bücher.example", "no host"])
    (tmp_path / "pem").write_bytes(tls.certificate + tls.private_key)
    client = ssl.create_default_context(cadata=Tls.from_secret(SECRET).ca.decode())
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    client.load_cert_chain(tmp_path / "pem")

    assert all(connects(client, tls, host) for host in ("pyraft", "db1.example", "::1", "bücher.example"))
    assert not connects(client, tls, "db2.example")
    assert Certificates(ThreadRuntime(), tls).problems() == ()


def test_host_names_are_checked_if_any_ca_is_not_from_a_secret(tmp_path):
    derived, own = Tls.from_secret(SECRET).ca, make_tls(tmp_path, "pyraft secret").ca

    assert [checks_hosts(Tls(ca=ca)) for ca in (derived, own, derived + own)] == [False, True, True]


def test_the_ca_command_prints_each_ca_and_no_key(tmp_path, capsys):
    (tmp_path / "secret").write_text(text := f"{SECRET}\n{OTHER_SECRET}\n")

    assert main(["ca", str(tmp_path / "secret")]) == 0

    printed = capsys.readouterr().out
    assert identities(printed.encode()) == identities(Tls.from_secret(text).ca)
    assert printed.count("-----BEGIN") == 2
    assert main(["ca", str(tmp_path / "none")]) == 2


def test_a_plain_member_does_not_import_cryptography():
    script = (
        "import sys, pyraft.server, pyraft.transport as t\n"
        "t.GrpcTransport('127.0.0.1:0').close()\n"
        "sys.exit('cryptography' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", script], check=True)
