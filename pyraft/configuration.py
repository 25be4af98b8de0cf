"""Cluster membership, and its encoding on disk and on the wire.

The encoding is that of hashicorp/raft: a msgpack map in the old format, which has a single raw type for text
and bytes, with keys in alphabetical order. The decoder accepts everything that the Go decoder does: any key
order, unknown keys, the newer string types and structs encoded as arrays.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Literal

lazy import msgpack

from ._util.addresses import display_name
from .errors import ConfigError, CorruptStoreError

_MAX_ENCODED_BYTES = 1024 * 1024
"""The maximum size in bytes of an encoded configuration, which is enough for ten thousand servers."""

_MAX_TEXT_LENGTH = 1024
"""The maximum length of an ID or an address, in characters. A host name has at most 253."""


class Suffrage(IntEnum):
    """Whether a server takes part in elections and counts toward the quorum.

    The numeric values are stored on disk and must not change.
    """

    VOTER = 0
    """The server votes in elections and counts toward the quorum."""
    NONVOTER = 1
    """The server receives log entries but does not vote or count toward the quorum."""
    STAGING = 2
    """Reserved by the hashicorp/raft format and treated like NONVOTER."""


_VOTER = Suffrage.VOTER  # read for every RPC response


@dataclass(frozen=True, slots=True)
class Server:
    """A member of a cluster.

    This class is one entry of a ``Configuration``. The class that runs a member with the HTTP API is
    ``pyraft.server.Server``.

    Attributes:
        id: The server's permanent ID.
        address: The address at which the other servers currently reach it.
        suffrage: Whether the server is a voter.
    """

    id: str
    address: str
    suffrage: Suffrage = Suffrage.VOTER


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a cluster, as an immutable, ordered collection of servers."""

    servers: tuple[Server, ...] = ()

    def __init__(self, servers: Iterable[Server] = ()) -> None:
        object.__setattr__(self, "servers", tuple(servers))

    def find(self, server_id: str) -> Server | None:
        """Return the member with this ID, or None if there is none."""
        for server in self.servers:
            if server.id == server_id:
                return server
        return None

    def is_voter(self, server_id: str) -> bool:
        """Return whether the server with this ID is a voter."""
        server = self.find(server_id)
        return server is not None and server.suffrage is _VOTER

    @property
    def voters(self) -> tuple[Server, ...]:
        """The servers that count toward the quorum."""
        return tuple([s for s in self.servers if s.suffrage is _VOTER])

    @classmethod
    def of_voters(cls, addresses: Mapping[str, str]) -> Configuration:
        """Create a configuration of voters from a mapping of server IDs to addresses."""
        return cls(tuple(Server(id, address) for id, address in addresses.items()))


StepAction = Literal["add", "move", "catch_up", "promote", "transfer", "remove"]
"""The kinds of ``MembershipStep``."""

_STEP_TEXTS = {
    "add": "add {id} at {address} as a non-voter",
    "move": "move {id} to {address}",
    "catch_up": "wait for {id} to catch up",
    "promote": "promote {id} to voter",
    "transfer": "transfer leadership to {id}",
    "remove": "remove {id}",
}


@dataclass(frozen=True, slots=True)
class MembershipStep:
    """One step of ``Raft.change_members``. ``str()`` describes it.

    Attributes:
        action: ``add`` (as a non-voter), ``move`` (to a new address), ``catch_up``, ``promote``, ``transfer``
            (leadership to this server) or ``remove``.
        id: The ID of the server concerned.
        address: The server's address, which is the new one if it moves.
    """

    action: StepAction
    id: str
    address: str

    def __str__(self) -> str:
        return _STEP_TEXTS[self.action].format(id=display_name(self.id), address=display_name(self.address))


def check_configuration(configuration: Configuration) -> None:
    """Raise ConfigError unless a cluster could operate with ``configuration``."""
    if not isinstance(configuration, Configuration):
        raise ConfigError(
            f"expected a Configuration, got {configuration!r}. Create one, for example with "
            f"Configuration.of_voters({{'n1': 'host:port'}})"
        )
    ids: set[str] = set()
    addresses: dict[str, str] = {}
    for server in configuration.servers:
        _check_server(server)
        if not server.id:
            raise ConfigError(
                f"the server at {server.address!r} has an empty ID. Give every server a unique, permanent ID"
            )
        if not server.address:
            raise ConfigError(f"server {server.id} has an empty address, so other servers could not reach it")
        if server.id in ids:
            raise ConfigError(f"duplicate ID {server.id} in the configuration: every server needs its own ID")
        if server.address in addresses:
            raise ConfigError(
                f"servers {display_name(addresses[server.address])} and {display_name(server.id)} have the "
                f"same address {server.address}, so one would receive the other's messages"
            )
        ids.add(server.id)
        addresses[server.address] = server.id
    if not configuration.voters:
        raise ConfigError(
            "the configuration has no voter, so it could never elect a leader: need at least one voter"
        )


def _check_server(server: Any) -> None:
    if not isinstance(server, Server) or not {type(server.id), type(server.address)} <= {str}:
        raise ConfigError(
            "a member must be a Server with a str ID and address, such as Server('n1', 'host:port'), got "
            f"{server!r}"
        )
    if not isinstance(server.suffrage, Suffrage):
        raise ConfigError(f"the suffrage of {server.id} must be a pyraft.Suffrage, got {server.suffrage!r}")
    for name, text in (("id", server.id), ("address", server.address)):
        check_sendable(name, text)


def check_sendable(name: str, text: str) -> None:
    """Raise ConfigError if an ID or address is too long or cannot be encoded as UTF-8."""
    if not text.isascii():
        try:
            text.encode()
        except UnicodeEncodeError as error:  # surrogates from a file name or argument that was not UTF-8
            raise ConfigError(
                f"the {name} {text!r} cannot be encoded as UTF-8, so it cannot be sent to other servers"
            ) from error
    if len(text) > _MAX_TEXT_LENGTH:
        raise ConfigError(
            f"the {name} {text[:40]!r}... has {len(text)} characters, which exceeds the limit of "
            f"{_MAX_TEXT_LENGTH}"
        )


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode ``configuration`` exactly as hashicorp/raft does."""
    packed: bytes = msgpack.packb(
        {
            "Servers": [
                {"Address": s.address.encode(), "ID": s.id.encode(), "Suffrage": int(s.suffrage)}
                for s in configuration.servers
            ]
        },
        use_bin_type=False,
    )
    return packed


def decode_configuration(data: bytes) -> Configuration:
    """Decode a configuration, or raise CorruptStoreError."""
    _check_length(data)
    try:
        outer: Any = msgpack.unpackb(data, raw=True, strict_map_key=False)
        servers = outer[0] if isinstance(outer, list) else outer.get(b"Servers")
        return Configuration(tuple(_decode_server(fields) for fields in servers or ()))
    except (ValueError, TypeError, AttributeError, LookupError, msgpack.UnpackException) as error:
        raise CorruptStoreError(f"failed to decode a configuration entry: {error!r}") from error


def encode_peers(configuration: Configuration) -> bytes:
    """Encode the voters' addresses in the legacy peer list format of hashicorp/raft snapshots."""
    packed: bytes = msgpack.packb([s.address.encode() for s in configuration.voters], use_bin_type=False)
    return packed


def decode_peers(data: bytes) -> Configuration:
    """Decode a legacy peer list into voters whose IDs are their addresses, or raise CorruptStoreError."""
    _check_length(data)
    try:
        raw_addresses: Any = msgpack.unpackb(data, raw=True)
        if not isinstance(raw_addresses, list):
            raise TypeError(f"expected a list, got {raw_addresses!r}")
        addresses = [_decode_text(raw) for raw in raw_addresses]
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise CorruptStoreError(f"failed to decode a list of peers: {error!r}") from error
    return Configuration(tuple(Server(address, address) for address in addresses))


def _check_length(data: bytes) -> None:
    # This data comes from other servers, so limit it before decoding: a payload made of empty lists would
    # take a hundred times its encoded size in memory.
    if len(data) > _MAX_ENCODED_BYTES:
        raise CorruptStoreError(
            f"an encoded configuration of {len(data)} bytes exceeds the limit of {_MAX_ENCODED_BYTES}"
        )


def _decode_server(fields: Any) -> Server:
    if isinstance(fields, list):  # the field order of the Go struct
        suffrage, id_, address = fields[0], fields[1], fields[2]
    else:
        suffrage, id_, address = fields.get(b"Suffrage", 0), fields.get(b"ID"), fields.get(b"Address")
    return Server(_decode_text(id_), _decode_text(address), Suffrage(suffrage))


def _decode_text(raw: Any) -> str:
    if raw is None:
        return ""
    if not isinstance(raw, bytes):  # do not convert: bytes(n) would turn a number into n zero bytes
        raise TypeError(f"expected a string, got {raw!r}")
    return raw.decode()
