"""Whether servers that begin a cluster together mean the same one.  Pure.

Every server writes the first configuration by itself, from its own settings.  With two lists that
differ there would be two clusters, each with a majority of its own.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ..._addresses import shown
from ...configuration import Configuration, Server
from .membership import Standing

_LOOPBACK = ("localhost", "127.0.0.1", "[::1]")


def in_order(members: Configuration) -> Configuration:
    """``members`` by id: the first entry of the log is then the same on all, in whatever order each has them."""
    return Configuration(sorted(members.servers, key=lambda server: server.id))


def cluster_exists(heard: Collection[Standing]) -> bool:
    """Whether one of them is past the first entry; what others would begin with matters no more then."""
    return any(_is_past_first_entry(standing) for standing in heard)


def is_outsider(own_id: str, heard: Collection[Standing]) -> bool:
    """Whether a cluster exists, as far as ``heard``, and all who say who its members are leave this server out."""
    known = [s.configuration for s in heard if _is_past_first_entry(s) and s.configuration.servers]
    return bool(known) and all(configuration.find(own_id) is None for configuration in known)


def disagreement(ours: Configuration, peer: str, standing: Standing) -> str | None:
    """How the first members of ``peer`` differ from ``ours``; None if they do not, or it cannot say."""
    if _is_past_first_entry(standing):
        return None
    return difference(ours, peer, standing.configuration if standing.last_log else standing.first_members)


def difference(ours: Configuration, peer: str, theirs: Configuration) -> str | None:
    """Both lists, and where they differ; None if they do not, or ``theirs`` is empty: not known."""
    if not theirs.servers or in_order(ours) == in_order(theirs):
        return None
    differences = []
    for server in in_order(Configuration({*ours.servers, *theirs.servers})).servers:
        here, there = ours.find(server.id), theirs.find(server.id)
        text = _difference(server.id, peer, here, there)
        if text not in differences and here != there:
            differences.append(text)
    return (
        f"{peer!r} was started with other first members: it has {_listed(theirs)}, and this server has "
        f"{_listed(ours)}. They differ: {'; '.join(differences)}"
    )


def text_for_outsider(
    own_id: str, own_address: str, ours: Configuration, heard: Mapping[str, Standing]
) -> str:
    """What to tell a server with an empty disk whose list names servers of a cluster without it."""
    peer, standing = next((peer, s) for peer, s in sorted(heard.items()) if is_outsider(own_id, [s]))
    there = standing.configuration
    names = ", ".join(shown(member.id) for member in there.servers)
    return (
        f"{shown(peer)} has a cluster of {names}, and {shown(own_id)} is no member of it: call "
        f"add_voter({own_id!r}, {own_address!r}) on its leader. If it began by mistake, with {_listed(there)}, stop "
        f"it, move its directories away, and start it with the list that this server has: {_listed(ours)}"
    )


def _difference(id: str, peer: str, here: Server | None, there: Server | None) -> str:
    if there is None:
        return f"{id!r} is missing there"
    if here is None:
        return f"{id!r} is missing here"
    if here.address == there.address:
        return f"{id!r} is a {there.suffrage.name.lower()} there and a {here.suffrage.name.lower()} here"
    text = f"{id!r} is at {there.address!r} there and at {here.address!r} here"
    if all(server.address.rpartition(":")[0] in _LOOPBACK for server in (here, there)):
        text += " (one machine perhaps, but one server needs one address everywhere)"
    return text


def _listed(members: Configuration) -> str:
    return "{" + ", ".join(f"{s.id!r}: {s.address!r}" for s in in_order(members).servers) + "}"


def _is_past_first_entry(standing: Standing) -> bool:
    if standing.last_log is None:
        return standing.term > 1
    return standing.last_log > 1
