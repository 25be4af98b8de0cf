"""Tests that every entry point rejects malformed IDs and addresses before it changes anything."""

import json
import logging
import socket
from contextlib import closing, suppress

import pytest

from pyraft import (
    Config,
    ConfigError,
    Configuration,
    Raft,
    Server,
    bootstrap_cluster,
    read_config_json,
    read_peers_json,
    recover_cluster,
)
from pyraft._util.addresses import check_dialable, check_new_id, display_name
from pyraft.configuration import encode_configuration
from pyraft.core.rules.election import HardState
from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state
from pyraft.errors import TransportError
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore, LMDBStore
from pyraft.messages import RequestVoteRequest, RpcHeader
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore
from pyraft.transport import GrpcTransport, InmemNetwork, InmemTransport, TcpTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Recorder, config

INVALID_ADDRESSES = {
    "no port": "127.0.0.2",
    "an empty port": "127.0.0.2:",
    "port out of range": "127.0.0.2:99999",
    "port 0": "127.0.0.2:0",
    "service name": "127.0.0.2:http",
    "a URL": "http://127.0.0.2:7000",
    "trailing slash": "127.0.0.2:7000/",
    "inner space": "127.0.0.2 :7000",
    "leading space": " 127.0.0.2:7000",
    "trailing newline": "127.0.0.2:7000\r\n",
    "IPv6 without brackets": "fd00::1:7000",
    "invalid IPv6 address": "[fd00::zz]:7000",
    "no host": ":7000",
    "wildcard": "0.0.0.0:7000",
    "IPv6 wildcard": "[::]:7000",
    "invalid IP address": "10.0.0.256:7000",
    "two hosts": "10.0.0.1,10.0.0.2:7000",
}
VALID_ADDRESSES = [
    "10.0.0.1:7000",
    "[::1]:7000",
    "[fe80::1%eth0]:7000",
    "localhost:7000",
    "unix:7000",
    "my_service:7000",
    "raft-0.raft.default.svc.cluster.local:7000",
    "db1.example.:65535",
    "münchen.example:7000",
    "127.1:80",
]


def open_server(folder, transport, **options):
    usual = {"id": "n1", "fsm": Recorder(), "transport": transport, "config": config(SINGLE_SERVER_TIMEOUT)}
    return Raft.open(folder / "n1", **usual | options)


@pytest.mark.parametrize("wrong", INVALID_ADDRESSES.values(), ids=INVALID_ADDRESSES)
def test_malformed_address_is_rejected_everywhere(tmp_path, wrong):
    path = tmp_path / "members.json"
    with closing(TcpTransport("127.0.0.1:0")) as transport:
        members = {"n1": transport.local_address, "n2": wrong}
        with pytest.raises(ConfigError, match="'n2'"):
            open_server(tmp_path, transport, bootstrap=members)
        assert not (tmp_path / "n1").exists()
        store = InmemStore()
        parts = (Config(local_id="n1"), store, store, InmemSnapshotStore(), transport)
        with pytest.raises(ConfigError, match="'n2'"):
            bootstrap_cluster(*parts, Configuration.of_voters(members))
        assert store.last_index() == 0

    path.write_text(json.dumps([{"id": "n2", "address": wrong}]))
    with pytest.raises(ConfigError, match="'n2'"):
        read_config_json(path)
    path.write_text(json.dumps([wrong]))
    with pytest.raises(ConfigError, match="cannot be a member"):
        read_peers_json(path)


def test_adding_server_with_malformed_address_is_rejected(tmp_path):
    transport = TcpTransport("127.0.0.1:0")
    with open_server(tmp_path, transport, bootstrap={"n1": transport.local_address}) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        before = raft.barrier().result(WAIT_TIMEOUT)
        for add in (raft.add_voter, raft.add_nonvoter):
            for wrong in INVALID_ADDRESSES.values():
                with pytest.raises(ConfigError, match="'n2'"):
                    add("n2", wrong).result(WAIT_TIMEOUT)
            with pytest.raises(ConfigError, match="must be a str"):
                add("n2", 7000)
        assert raft.last_index == before


@pytest.mark.parametrize("address", VALID_ADDRESSES)
def test_valid_addresses_are_accepted(tmp_path, address):
    check_dialable(address)
    path = tmp_path / "members.json"
    path.write_text(json.dumps([{"id": "n1", "address": address}]))
    assert read_config_json(path) == Configuration((Server("n1", address),))


def test_inmem_network_accepts_plain_words_as_addresses(tmp_path):
    path = tmp_path / "members.json"
    path.write_text('[{"id": "n1", "address": "n1"}]')
    assert read_config_json(path).find("n1").address == "n1"
    with open_server(
        tmp_path, InmemTransport(InmemNetwork(), "the first"), bootstrap={"n1": "the first"}
    ) as raft:
        assert raft.wait_for_leader(WAIT_TIMEOUT).address == "the first"


def test_custom_transport_decides_which_addresses_are_valid(tmp_path):
    path = tmp_path / "members.json"
    path.write_text('[{"id": "n1", "address": "https://n1.example/raft"}]')
    # Accepts any string, like a transport without its own validation.
    own = InmemTransport(InmemNetwork(), "any")
    assert read_config_json(path, transport=own).find("n1").address == "https://n1.example/raft"


@pytest.mark.parametrize("wrong", [7000, None, b"127.0.0.1:7000", "7000", "127.0.0.1"])
def test_malformed_local_address_is_rejected(tmp_path, wrong):
    for make in (GrpcTransport, TcpTransport):
        with pytest.raises(ConfigError, match="is not host:port"):
            make(wrong)
    if wrong is not None:
        for options in ({"address": wrong}, {"address": "127.0.0.1:0", "advertise": wrong}):
            with pytest.raises(ConfigError, match="is not host:port"):
                Raft.open(tmp_path / "n1", id="n1", fsm=Recorder(), **options)
    assert not (tmp_path / "n1").exists()


@pytest.mark.parametrize("separator", [",", ";", " "])
def test_list_of_addresses_is_not_mistaken_for_ipv6_address(separator):
    with pytest.raises(ConfigError, match=f"'{separator}' is not allowed in an address"):
        check_dialable(f"10.0.0.1:7000{separator}10.0.0.2:7000")


# -- IDs --

INVALID_IDS = ["n4\r", "n4\n", " n4", "n4 ", "n\t4", "n4\x00", "\ufeffn4", "n4\u200b", "n4\xa0"]


@pytest.mark.parametrize("odd", INVALID_IDS, ids=ascii)
def test_id_with_invisible_character_is_rejected_everywhere(tmp_path, odd):
    pattern = repr(odd).replace("\\", r"\\")
    transport = InmemTransport(InmemNetwork(), "n4:1")
    with pytest.raises(ConfigError, match=f"{pattern}.*Did you mean 'n4'"):
        open_server(tmp_path, transport, id=odd)
    with pytest.raises(ConfigError, match=pattern):
        open_server(tmp_path, transport, id="n1", bootstrap={"n1": "n4:1", odd: "n2:1"})
    assert not (tmp_path / "n1").exists()
    with pytest.raises(ConfigError, match=pattern):
        store = InmemStore()
        Raft(Config(local_id=odd), Recorder(), store, store, InmemSnapshotStore(), transport)
    path = tmp_path / "members.json"
    path.write_text(json.dumps([{"id": "n1", "address": "n1:1"}, {"id": odd, "address": "n4:1"}]))
    with pytest.raises(ConfigError, match=pattern):
        read_config_json(path)


def test_adding_server_with_whitespace_in_id_is_rejected(tmp_path):
    with open_server(tmp_path, InmemTransport(InmemNetwork(), "n1:1"), bootstrap={"n1": "n1:1"}) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        for add in (raft.add_voter, raft.add_nonvoter):
            for odd in INVALID_IDS:
                assert "Did you mean 'n4'" in str(add(odd, "n4:1").exception(WAIT_TIMEOUT))
        assert [server.id for server in raft.get_configuration().result().servers] == ["n1"]


@pytest.mark.parametrize(
    "id", ["n1", "10.0.0.1:7000", "server one", "Zürich", "日本", "می‌شود", "👩‍🔬", "a%b"]
)
def test_valid_ids_are_accepted(id):
    check_new_id(id)
    assert display_name(id) == id


def test_directory_with_now_invalid_id_from_earlier_version_still_works(tmp_path, caplog):
    """Membership changes still work, and the ID does not split any log line."""
    caplog.set_level(logging.INFO, "pyraft")
    odd = "n4\n"
    members = Configuration.of_voters({odd: "n4"})
    with closing(LMDBStore(tmp_path / "n1", server_id=odd)) as store:
        store.set(HARD_STATE_KEY, encode_hard_state(HardState(1)))
        store.store_log(Log(1, 1, LogType.CONFIGURATION, encode_configuration(members)))
    with open_server(tmp_path, InmemTransport(InmemNetwork(), "n4"), id=odd, bootstrap=members) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.add_nonvoter("n5", "n5").result(WAIT_TIMEOUT)
        raft.remove_server("n5").result(WAIT_TIMEOUT)
    assert "id='n4\\n'" in caplog.text
    assert not [r for r in caplog.records if r.name == "pyraft" and "\n" in r.getMessage()]


# -- gRPC URI schemes --


@pytest.mark.parametrize("host", ["unix", "dns", "ipv4"])
def test_host_named_like_grpc_scheme_is_treated_as_host(tmp_path, monkeypatch, host):
    monkeypatch.chdir(tmp_path)
    with closing(GrpcTransport("127.0.0.1:0")) as transport, socket.socket(socket.AF_UNIX) as file:
        file.bind("7000")
        file.listen()
        with pytest.raises(TransportError):
            transport.call(
                Server("n2", f"{host}:7000"), RequestVoteRequest(RpcHeader("n1", "n1:1"), 1, 1, 1), 0.5
            )
        file.settimeout(0)
        with pytest.raises(BlockingIOError):
            file.accept()


def test_grpc_transport_can_listen_on_host_named_unix(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    look_up = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *a, **k: look_up("127.0.0.1" if host == "unix" else host, *a, **k)
    )
    with closing(GrpcTransport("unix:0")) as transport:
        host, _, port = transport.local_address.rpartition(":")
        assert host == "unix"
        assert int(port) > 1
        assert not list(tmp_path.iterdir())


# -- file encodings --


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("read", [read_config_json, read_peers_json])
def test_member_file_in_another_encoding_is_refused_with_the_remedy(tmp_path, read, encoding):
    (tmp_path / "members.json").write_bytes('[{"id": "Zürich", "address": "a:1"}]'.encode(encoding))
    with pytest.raises(ConfigError, match=r"members\.json is not UTF-8 text\. Save it as UTF-8"):
        read(tmp_path / "members.json")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_member_files_from_windows_are_read(tmp_path, encoding):
    path = tmp_path / "members.json"
    path.write_bytes('[\r\n{"id": "Zürich", "address": "10.0.0.1:7000"}\r\n]\r\n'.encode(encoding))
    assert read_config_json(path) == Configuration((Server("Zürich", "10.0.0.1:7000"),))
    path.write_bytes('["10.0.0.1:7000"]\r\n'.encode(encoding))
    assert read_peers_json(path) == Configuration.of_voters({"10.0.0.1:7000": "10.0.0.1:7000"})


# -- recovery --


@pytest.mark.parametrize(
    ("members", "says"),
    [
        ('[{"id": "N1", "address": "n1:1"}]', r"does not include 'n1' \(its IDs are 'N1'"),
        ('[{"id": "n2", "address": "n2:1"}, {"id": "n3", "address": "n3:1"}]', "its IDs are 'n2', 'n3'"),
        (
            '[{"id": "n1", "address": "n1:1", "non_voter": true}, {"id": "n2", "address": "n2:1"}]',
            "lists 'n1' as a non-voter",
        ),
        ('["n1:1"]', "its IDs are 'n1:1'.*only addresses.*read_config_json"),
    ],
    ids=["mistyped ID", "only lost servers", "itself as non-voter", "addresses as IDs"],
)
def test_recovery_rejects_configuration_in_which_server_is_not_a_voter(tmp_path, members, says):
    path = tmp_path / "members.json"
    path.write_text(members)
    listed = (read_config_json if "id" in members else read_peers_json)(path)
    transport = InmemTransport(InmemNetwork(), "n1:1")
    with open_server(tmp_path, transport, bootstrap={"n1": "n1:1"}) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.apply(b"kept").result(WAIT_TIMEOUT)

    with closing(LMDBStore(tmp_path / "n1", server_id="n1")) as store:
        parts = (store, store, FileSnapshotStore(tmp_path / "n1"), transport)
        with pytest.raises(ConfigError, match=f"{says}.*Nothing was changed"):
            recover_cluster(Config(local_id="n1"), Recorder(), *parts, listed)

    fsm = Recorder()
    with open_server(tmp_path, InmemTransport(InmemNetwork(), "n1:1"), fsm=fsm) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        raft.barrier().result(WAIT_TIMEOUT)
        assert fsm.applied == [b"kept"]


# -- TCP listens on the same interfaces as Go --


def test_tcp_transport_without_host_accepts_ipv4_and_ipv6():
    with closing(TcpTransport(":0", advertise="localhost:0", tls=False)) as transport:
        port = int(transport.local_address.rpartition(":")[2])
        hosts = ["127.0.0.1"]
        with suppress(OSError), socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
            hosts.append("::1")
        for host in hosts:
            socket.create_connection((host, port), 10).close()
