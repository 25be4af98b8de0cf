"""The ``embed`` function, which validates its arguments and describes the member to the supervisor.

The supervisor is a separate process that starts the member in a third process. ``embed`` therefore encodes its
arguments as JSON, and classes as "module:Class". ``_load`` in member.py decodes them.
"""

import hashlib
import json
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict
from importlib.util import find_spec
from typing import Any, Literal, cast
from weakref import finalize

from .._util.addresses import MEMBER_SOCKET, check_member_port, split_address
from .._util.advice import TLS_WITH_TRANSPORT
from .._util.fs import check_directory_path, check_no_foreign_files
from ..client import Client
from ..config import Config
from ..errors import ConfigError, TransportError
from ..runtime import checked_timeout
from ..runtime.durations import Duration, to_seconds
from ..runtime.process import check_unix, is_before_uwsgi_fork
from .attachment import MemberAttachment
from .protocol import (
    FSM_NAME,
    LOG,
    PARTS,
    STORE_ONLY,
    SUPERVISOR_LOCK,
    SUPERVISOR_SOCKET,
    Message,
    Request,
    real_paths,
)
lazy from ..client.context import ClientRuntime
lazy from ..fsm import FSM
lazy from ..logstore.base import LogStore, StableStore
lazy from ..server import AccessList
lazy from ..server.client_port import checked_client_port
lazy from ..server.http.auth import check_tokens_have_tls, checked_hosts
lazy from ..server.http.token_file import LEVELS
lazy from ..snapshots.base import SnapshotStore
lazy from ..transport.base import Transport
lazy from ..transport.tls import Tls, checked_tls, secrets_of

own_directory: str | None = None
"""In a member's process, its directory. If the FSM's module calls ``embed`` there, that must not wait for itself."""


def embed(
    directory: str | os.PathLike[str],
    *,
    id: str,
    members: Mapping[str, str] | None = None,
    fsm: str | Callable[[], FSM] | None = None,
    store: bool = True,
    address: str | None = None,
    advertise: str | None = None,
    join: str | Iterable[str] | None = None,
    clients: str | None = None,
    tls: Tls | Literal[False] | None = None,
    rights: AccessList | None = None,
    insecure: bool = False,
    hosts: Iterable[str] = (),
    config: Config | None = None,
    verify_interval: Duration | None = None,
    ttl: Duration = 10.0,
    timeout: Duration = 10.0,
    linger: Duration = 10.0,
    start_timeout: Duration = 60.0,
    log_store: str | Callable[[str], LogStore] | None = None,
    stable_store: str | Callable[[str], StableStore] | None = None,
    snapshot_store: str | Callable[[str], SnapshotStore] | None = None,
    transport: str | Callable[[str], Transport] | None = None,
    hold_migrations: bool = False,
) -> Client:
    """Start this machine's member unless it is running, and return a client that is connected to it.

    Every worker process of an application makes the same call. The member runs in its own process, is
    restarted if it dies, and serves this user through the Unix socket ``member.sock`` in ``directory``.
    Its log is ``member.log`` in ``directory``. The call waits for the member to start, but not for a quorum.

    If the settings or the source files of the state machine have changed, the call restarts the member. If the
    new code cannot start, the call fails and the previous code keeps serving. Code in a directory to which the
    import path of the member's current users does not lead takes effect only after they have exited. A
    setting that cannot take effect raises an exception or logs a warning. Requires the ``[server]`` extra.

    Args:
        directory: The member's data directory, which is created if necessary.
        id: The unique and permanent ID of this machine's member.
        members: The ID and "host:port" of each initial member, including this one.
        fsm: The state machine as "module:Class", or the class itself. The member imports it with the caller's
            ``sys.path``, working directory and environment, and calls it without arguments. Defaults to the
            key-value store.
        store: Whether to serve keys, locks and queues beside ``fsm``, as for ``pyraft.server.Server``.
        address: The "host:port" to listen on for other members. Defaults to this member's in ``members``.
        advertise: The address at which other members reach this one. Defaults to this member's in ``members``.
        join: The addresses of members of a running cluster to join instead of bootstrapping one, as for ``Server``.
        clients: A "host:port" on which the member also serves HTTP, for the dashboard, Prometheus and remote
            clients. It needs the same protection as for ``pyraft.server.Server``.
        tls: As for ``pyraft.server.Server``. It is required with ``rights``, and beyond loopback.
        rights, insecure, hosts: As for ``pyraft.server.Server``. They apply to ``clients``, not to the socket.
        config, verify_interval, hold_migrations: As for ``pyraft.server.Server``.
        ttl, timeout: As for ``Client``.
        linger: Seconds that the member keeps running after its last client was closed or has exited.
        start_timeout: Seconds to wait for the member to start.
        log_store, stable_store, snapshot_store, transport: Factories for these arguments of
            ``pyraft.server.Server``, each a class or function that is imported like ``fsm``. The member calls
            ``factory(location)`` at every start, and closes the result when it stops. The location of the
            transport is ``address``, which then need not be "host:port". That of a store is a path at which
            it may create a file or directory: the argument's name in ``directory``. Every location is a ``str``.

    Raises:
        ConfigError: An argument is invalid, or the code cannot be loaded or does not fit the data.
        StorageError: The directory cannot be opened or is corrupt.
        TransportError: The member cannot listen on its address.
        NodeFailedError: The member died while starting, or did not start in time.
    """
    check_unix()
    check_directory_path(directory)
    _check_no_foreign_files(directory)
    for name, flag in (("store", store), ("hold_migrations", hold_migrations)):
        if type(flag) is not bool:
            raise ConfigError(f"{name} must be True or False, got {flag!r:.80}")
    path = os.path.realpath(directory)
    server = _member_addresses(id, members, address, advertise, join)
    if hold_migrations:  # The default is omitted, because the member may run a pyraft without this argument.
        server["hold_migrations"] = True
    if transport is None:
        for name, listed in (members or {}).items():
            split_address(listed, f"members[{name!r}]")
        with suppress(TransportError):  # A running member needs no DNS, and a new one repeats the check.
            check_member_port(server["address"], "address", tls)
    elif tls:
        raise ConfigError(TLS_WITH_TRANSPORT)
    parts = zip(PARTS, (log_store, stable_store, snapshot_store, transport), strict=True)
    settings = {
        "server": {"id": id, "verify_interval": to_seconds(verify_interval), "store": store, **server},
        "fsm": _import_name("fsm", fsm),
        **{name: _import_name(name, factory) for name, factory in parts if factory is not None},
        "tls": _encode_tls(tls),
        "config": _encode_config(config),
    }
    if clients is not None:
        settings["port"] = _encode_client_port(clients, tls, rights, insecure, hosts)
        if transport is None:
            check_tokens_have_tls(rights, tls)
    elif rights is not None or insecure or hosts:
        raise ConfigError('rights, insecure and hosts apply only to a client port: pass clients="host:port"')
    request = _request(settings, _checked_seconds("linger", linger))
    start_timeout = _checked_seconds("start_timeout", start_timeout)
    client = Client([f"unix:{os.path.join(path, MEMBER_SOCKET)}"], ttl=ttl, timeout=timeout, follow=False)
    if path != own_directory:
        attachment = MemberAttachment(path, request)
        attachment.open(start_timeout)
        client._context.attachment = attachment
        # A thread could hang uWSGI's workers. Start it at the first use, because this process may become a worker too.
        if is_before_uwsgi_fork():
            cast("ClientRuntime", client._context.runtime).before_spawn = attachment.resume
        else:
            attachment.resume()
        # A client that was never used has no thread that would close it after garbage collection.
        finalize(client, attachment.close).atexit = False
    return client


def _checked_seconds(name: str, value: object) -> float:
    value = to_seconds(value)
    if isinstance(value, bool) or not isinstance(value, int | float) or not value >= 0:
        raise ConfigError(f"{name} must be a non-negative number of seconds, got {value!r:.80}")
    return checked_timeout(value) or 0.0


def _check_no_foreign_files(directory: str | os.PathLike[str]) -> None:
    try:
        check_no_foreign_files(
            directory, (LOG, f"{LOG}.1", FSM_NAME, STORE_ONLY, MEMBER_SOCKET, SUPERVISOR_SOCKET)
        )
    except ConfigError:
        # Look for the lock only now, because another worker may just have started the member.
        if not any(
            os.path.lexists(os.path.join(directory, name)) for name in (SUPERVISOR_LOCK, "pyraft.identity")
        ):
            raise


def _member_addresses(
    id: str,
    members: Mapping[str, str] | None,
    address: str | None,
    advertise: str | None,
    join: str | Iterable[str] | None,
) -> Message:
    """Return the arguments of ``Server`` that say where the member listens and how it finds its cluster."""
    if not id or not isinstance(id, str):
        raise ConfigError(f"id must be a non-empty str, got {id!r:.80}")
    if members is not None or join is None:
        if not isinstance(members, Mapping) or not all(isinstance(name, str) for name in members):
            raise ConfigError(
                f"members must map each member's ID to its address, as in {{{id!r}: '10.0.0.1:7000'}}, got "
                f"{members!r:.200}. To join a running cluster, pass join= and address= instead"
            )
        if id not in members:
            raise ConfigError(f"members lists {[*members]} but not this member, {id!r}")
        address, advertise = address or members[id], advertise or members[id]
    if address is None:
        raise ConfigError('join= needs address="host:port", on which this member listens for the others')
    return {
        "address": address,
        "advertise": None if advertise == address else advertise,
        "bootstrap": dict(members) if members and join is None else None,
        # Sorted, because all processes must have equal settings and the order of a set differs between them.
        "join": sorted(join, key=str) if isinstance(join, Iterable) and not isinstance(join, str) else join,
    }


def _import_name(argument: str, factory: object) -> str | None:
    if factory is None:
        return None
    has_name = callable(factory) and hasattr(factory, "__qualname__")
    name = f"{factory.__module__}:{cast('type', factory).__qualname__}" if has_name else factory
    module, _, attribute = name.partition(":") if isinstance(name, str) else ("", "", "")
    is_valid = all(module.split(".")) and all(part.isidentifier() for part in attribute.split("."))
    if not is_valid or module in ("__main__", "__mp_main__"):
        raise ConfigError(
            f"{argument} must name a class that another process can import, as in 'myapp.module:Class', got "
            f"{name!r:.200}. Define the class or function at the top level of a module other than the main script"
        )
    return f"{module}:{attribute}"


def _encode_config(config: object) -> Message | None:
    if config is not None and not isinstance(config, Config):
        raise ConfigError(f"config must be a pyraft.Config, got {config!r:.200}")
    return None if config is None or config == Config() else asdict(config)


def _encode_tls(argument: object) -> Message | Literal[False] | None:
    """Return the secret, or the arguments of ``Tls.from_files``, which follows a rotation, or those of ``Tls``."""
    if argument is None:
        return None
    tls = checked_tls(argument)
    if tls is None:
        return False
    # Send the secret: each worker derives other certificates from it, which would count as changed settings.
    if secrets_of(tls):
        return {"secret": " ".join(secrets_of(tls)), "hosts": sorted(tls._hosts)}
    if tls.files is not None:
        *files, client_ca = (file and os.path.abspath(file) for file in (*tls.files, tls.client_ca_file))
        return {"files": files, "client_ca": client_ca}
    return {
        "pem": [pem.decode("latin-1") for pem in (tls.certificate, tls.private_key, tls.ca)],
        "client_ca": tls.client_ca and tls.client_ca.decode("latin-1"),
    }


def _encode_client_port(
    clients: str,
    tls: Tls | Literal[False] | None,
    rights: AccessList | None,
    insecure: bool,
    hosts: Iterable[str],
) -> Message:
    """Return the arguments of ``Server`` for a client port. A mistake must fail before a running member stops."""
    with suppress(TransportError):  # A running member needs no DNS, and a new one repeats the check.
        split_address(checked_client_port(clients, tls, rights, insecure).address, "clients")
    port: Message = {"clients": clients, "insecure": insecure, "hosts": sorted(checked_hosts(hosts))}
    if rights is not None and rights.file is not None:
        port["rights"] = os.path.abspath(rights.file)
    elif rights is not None:
        port["rights"] = [(name, LEVELS[level], digest) for name, level, digest in rights._tokens]
    return port


def _request(settings: Message, linger: float) -> Request:
    # Another ``key`` restarts the member. It covers the code's location, because a deployment may change only that.
    locations = [_location(name) for name in ("pyraft", settings["fsm"], *map(settings.get, PARTS)) if name]
    try:
        description = json.dumps([settings, locations], sort_keys=True)
    except TypeError as error:
        raise ConfigError(f"a setting of embed() has the wrong type: {error}") from error
    try:
        cwd = os.getcwd()
    except FileNotFoundError:
        cwd = "/"
    search_path = [os.path.join(cwd, entry) for entry in map(str, sys.path) if os.pathsep not in entry]
    return Request(
        key=hashlib.sha256(description.encode()).hexdigest(),
        settings=settings,
        python=_interpreter(),
        cwd=cwd,
        environment={**os.environ, "PYTHONPATH": os.pathsep.join(search_path)},
        linger=linger,
    )


def _location(name: str) -> Any:
    """Return where the top-level package of "module:Class" is, without importing it."""
    try:
        return real_paths(find_spec(name.partition(":")[0].partition(".")[0]))
    except ImportError, ValueError:
        return None  # The member reports the import error.


def _interpreter() -> str:
    """Return the Python executable. Under uWSGI or mod_wsgi, ``sys.executable`` is the web server."""
    if "python" in os.path.basename(sys.executable).lower():
        return sys.executable
    candidate = os.path.join(sys.exec_prefix, "bin", "python{}.{}".format(*sys.version_info))
    return candidate if os.path.exists(candidate) else sys.executable
