"""Ids and addresses as people type them: what is a name, and what is a slip.

Only what is given anew is checked so: a cluster that has an odd name already keeps it.
"""

from __future__ import annotations

import unicodedata

from .errors import ConfigError

_JOINERS = "\u200c\u200d"
"""Without a form of their own, and part of words in some scripts."""
_LONGEST_HOST, _LONGEST_LABEL = 253, 63
_EXAMPLES = "write it like '10.0.0.1:7000', 'db1.example:7000' or '[::1]:7000', port 0 to 65535"


def shown(text: str) -> str:
    """``text`` for a line of a log or an error: in quotes where it would be misread, or break the line."""
    return text if _why_no_name(text) is None else repr(text)


def check_new_id(id: str, where: str = "") -> None:
    """Raise ConfigError if ``id`` has what nobody sees; ``where`` begins the text."""
    why = _why_no_name(id)
    if why is not None:
        raise ConfigError(
            f"{where}the id {id!r} {why}, and an id is for life: nobody would see why another one does not fit. "
            f"{_better(id)}"
        )


def check_new_address(address: str, where: str = "") -> None:
    """Raise ConfigError if ``address`` has what nobody sees, whatever the transport."""
    why = _why_no_name(address)
    if why is not None:
        raise ConfigError(f"{where}the address {address!r} {why}. {_better(address)}")


def split_address(address: object, name: str) -> tuple[str, int]:
    """Host, without brackets, and port of ``address``.

    Whether there can be such a host it does not ask: one that answers is one.

    Raises:
        ConfigError: it is not host:port; the text calls it ``name``.
    """
    if not isinstance(address, str):
        raise _not_host_port(address, name, "it is no text")
    why = _why_not_host_port(address)
    if why is not None:
        raise _not_host_port(address, name, why)
    host, _, port = address.rpartition(":")
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_everywhere(host: str) -> bool:
    """Whether ``host`` means all addresses of a machine, and so none that others could call."""
    return not host.strip("0:") if ":" in host else host in ("", "0.0.0.0")  # noqa: S104  (refused, not bound)


def reachable(clients: str, address: str) -> str:
    """Where clients reach a member that says ``clients`` of itself, and that members reach at ``address``.

    Raises:
        ConfigError: one of them is not host:port.
    """
    host, port = split_address(clients, "clients")
    if is_everywhere(host):
        host = split_address(address, "address")[0]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def check_callable(address: str) -> None:
    """Raise ConfigError unless ``address`` is one that others can call over a network."""
    host, port = split_address(address, "address")
    why = _why_no_host(address.rpartition(":")[0])
    if why is not None:
        raise _not_host_port(address, "address", why)
    if is_everywhere(host):
        raise ConfigError(
            f"address={address!r} names no machine: use the host name or IP under which the others reach it"
        )
    if not port:
        raise ConfigError(
            f"address={address!r} has port 0, which means any free one: use the port that it listens on"
        )


def _why_no_name(text: str) -> str | None:
    if text != text.strip():
        return "begins or ends with a blank"
    if text.isascii() and text.isprintable():
        return None
    for character in text:
        if unicodedata.category(character) in ("Cc", "Cf", "Zl", "Zp") and character not in _JOINERS:
            return f"holds the invisible character {character!r}"
    return None


def _better(text: str) -> str:
    plain = "".join(c for c in text if _why_no_name(f"x{c}x") is None).strip()
    return f"Did you mean {plain!r}?" if plain else "Use letters and digits"


def _not_host_port(address: object, name: str, why: str) -> ConfigError:
    return ConfigError(f"{name}={address!r} is not host:port ({why}): {_EXAMPLES}")


def is_number_for_name(address: str, named: str) -> bool:
    """Whether ``address`` has an IP where ``named`` has the name of a host, and the same port."""
    host, _, port = address.rpartition(":")
    name, _, named_port = named.rpartition(":")
    return port == named_port and _is_ip(host) and not _is_ip(name)


def _is_ip(host: str) -> bool:
    from ipaddress import ip_address  # here, so that `import pyraft` stays light

    try:
        ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True


def _why_not_host_port(address: str) -> str | None:
    host, colon, port = address.rpartition(":")
    if "://" in address:
        return "a URL is none"
    if not colon or not port:
        return "there is no port"
    stray = next((mark for mark in ",; " if mark in address.strip()), None)  # several addresses, mostly
    if stray is not None:
        return f"{stray!r} is in no address"
    if ":" in host and not (host.startswith("[") and host.endswith("]")):
        return "an IPv6 address stands in brackets"
    if not (port.isascii() and port.isdigit()) or len(port) > 9 or int(port) > 65535:
        return f"{port!r} is no port"
    return None


def _why_no_host(host: str) -> str | None:
    from ipaddress import (
        AddressValueError,
        IPv4Address,
        IPv6Address,
    )  # here, so that `import pyraft` stays light

    try:
        if host.startswith("["):
            IPv6Address(host.removeprefix("[").removesuffix("]"))
            return None
        if host.count(".") >= 3 and host.replace(".", "").isdigit():
            IPv4Address(host)
    except AddressValueError as error:
        return f"no IP address: {error}"
    labels = host.removesuffix(".").split(".")
    if host and ("" in labels or len(host) > _LONGEST_HOST or max(map(len, labels)) > _LONGEST_LABEL):
        return f"{host[:80]!r} is no host"
    for character in host:
        if character.isspace():
            return "there is a blank in it"
        if character.isascii() and not character.isalnum() and character not in "-_.":
            return f"{character!r} is in no host's name"
    return None
