"""``bootstrap`` as it comes from an environment variable, and the address that it implies."""

import pytest

from pyraft import ConfigError, Raft
from pyraft.server import Server
from pyraft.transport.tls import Tls, secrets_of
from tests.support.clusters import Recorder
from tests.support.ports import free_addresses
from tests.support.tokens import SECRET

pytestmark = pytest.mark.quick


def open_raft(path, **options):
    return Raft.open(path, id="n1", fsm=Recorder(), **options)


def open_server(path, **options):
    return Server(path, id="n1", clients="127.0.0.1:0", **options)


both_kinds = pytest.mark.parametrize("open_member", [open_raft, open_server])


@both_kinds
@pytest.mark.parametrize("text", ["n1=%s", '{"n1": "%s"}', '\'{"n1": "%s"}\'\n'])
def test_the_members_may_be_text_which_also_gives_the_address(tmp_path, open_member, text):
    (address,) = free_addresses(1)
    with open_member(tmp_path, bootstrap=text % address) as member:
        assert getattr(member, "raft", member).status().address == address


@both_kinds
@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "is empty"),
        ("{}", "is empty"),
        ("{n1: a:1}", "JSON"),
        ("a:1", "ID=HOST"),
        ("n2=a:1", "not this"),
        ("n1=a:1,n1=a:2", "each id once"),
        ('{"n1": "a:1", "n1": "a:2"}', "twice"),
        ('{"n1": 1}', "address"),
    ],
)
def test_a_wrong_text_names_its_cause_and_creates_nothing(tmp_path, open_member, text, cause):
    with pytest.raises(ConfigError, match=cause):
        open_member(tmp_path / "data", bootstrap=text)
    assert not (tmp_path / "data").exists()


def test_a_server_that_advertises_its_entry_does_not_listen_there(tmp_path, monkeypatch):
    """The entry may be that of a tunnel to the default address."""

    def open_components(path, id, fsm, address, *others):
        raise LookupError(address)

    monkeypatch.setattr("pyraft.server.server.open_components", open_components)
    with pytest.raises(LookupError, match=r"^127\.0\.0\.1:7000$"):
        open_server(tmp_path, bootstrap="n1=127.0.0.1:7001", advertise="127.0.0.1:7001")


def test_a_secret_may_be_a_path(tmp_path):
    file = tmp_path / "secret"
    with pytest.raises(ConfigError, match=r"secret.*No such file"):
        Tls.from_secret(file)
    file.write_text(f"{SECRET}\r\n", "utf-8-sig")
    assert secrets_of(Tls.from_secret(file)) == secrets_of(Tls.from_secret(SECRET))
    file.write_text("change me")
    with pytest.raises(ConfigError, match="cannot use the secret in"):
        Tls.from_secret(file)
