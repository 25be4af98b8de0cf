"""The client of a cluster: one class, whose methods give futures."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar
from weakref import finalize

from ..errors import ConfigError, ConflictError, NotAppliedError
from ..futures import RaftFuture
from ..store import commands
from ..store.calls import MARK, encode_call
from ..store.changes import Entry
from ..store.extensions import LONGEST_TTL
from .context import ClientRuntime, Core, checked_ttl
from .http.transport import HttpWire, Wire
from .reads import checked_max_age
from .recipes.grants import Loans
from .recipes.lock import Lock
from .recipes.mapping import Codec, Json, ReplicatedDict
from .recipes.queue import Queue
from .recipes.watch import Feed, Watch, checked_cursor

if TYPE_CHECKING:
    import ssl

    from ..runtime import Runtime
    from ..transport.tls import Tls

P = ParamSpec("P")
T = TypeVar("T")

_MOST_IN_PAGE = 1000


class Client:
    """Writes and reads a cluster's state, over any of its servers.

    Every method returns a future: ``.result()`` blocks, ``await`` does not.  Commands are applied in the order in
    which they were given, each exactly once, also when servers die on the way.  Nothing has to be started; ``with``
    closes it.  Threads may share one.
    """

    def __init__(
        self,
        servers: str | Iterable[str],
        *,
        ttl: float = 10.0,
        timeout: float = 10.0,
        follow: bool = True,
        tls: Tls | ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        """Nothing is sent before the first call.

        Args:
            servers: ``"host:port,host:port"`` where members listen for clients; one is enough, two are safer.
            ttl: seconds of silence after which the cluster gives up this client: its locks go to others.
            timeout: seconds after which every call has ended.
            follow: talk to all members, as they name each other; False = to ``servers`` only, as behind a balancer.
            tls: Required if the servers use TLS. ``Tls.from_files(ca=...)`` is enough with a ``token``; add a
                certificate and key to authenticate without one. An ``ssl.SSLContext`` is used as it is.
            token: if they want one.

        Raises:
            ConfigError: an argument makes no sense.
        """
        runtime = ClientRuntime()
        context = None if tls is None else _context(tls, runtime)
        new_wire = partial(HttpWire, runtime, _checked_token(token), context)
        self._open(Core(servers, runtime, new_wire, ttl=ttl, timeout=timeout, follow=follow))

    @classmethod
    def over(cls, new_wire: Callable[[], Wire], runtime: Runtime, **settings: Any) -> Client:
        """One that reaches its servers another way than over HTTP."""
        client = cls.__new__(cls)
        settings = {"servers": "here:1", "ttl": 10.0, "timeout": 10.0, "follow": False, **settings}
        client._open(Core(settings.pop("servers"), runtime, new_wire, **settings))
        return client

    def _open(self, core: Core) -> None:
        self._core = core
        self._loans = Loans(core)
        self._finalizer = finalize(self, core.forget)
        self._finalizer.atexit = False

    # ── reading ──

    def get(self, key: str, *, max_age: float = 0.0) -> RaftFuture[Entry | None]:
        """The key with its value and revision; None if there is none.

        Args:
            max_age: 0 = it has all that was acknowledged before this call; 0.5 = half a second less of that, which
                is cheaper; ``inf`` = what the server has, also without a majority.
        """
        commands.check_key("key", key)
        promise = self._core.promise("get")
        finish = promise.follow(lambda found: None if found is None else Entry(key, *found))
        self._core.read(["get", key], checked_max_age(max_age), finish)
        return promise

    def list(
        self, prefix: str = "", *, after: str = "", limit: int = 1000, max_age: float = 0.0
    ) -> RaftFuture[list[Entry]]:
        """The first ``limit`` keys that begin with ``prefix``, behind ``after``, in order.

        Up to 1 MiB they are all of one moment.
        """
        for name, text in (("prefix", prefix), ("after", after)):
            if text != "":
                commands.check_key(name, text)
        if type(limit) is not int or limit < 1:
            raise ConfigError(f"limit={limit!r:.80} is no whole number from 1 on")
        age, deadline = checked_max_age(max_age), self._core.deadline()
        promise = self._core.promise("list")
        entries: list[Entry] = []

        def ask() -> None:
            last = entries[-1].key if entries else after
            count = min(limit - len(entries), _MOST_IN_PAGE)
            self._core.read(["list", prefix, last, count], age, promise.guard(take), deadline)

        def take(page: Any) -> None:
            found, has_more, *_ = page
            entries.extend(Entry(*entry) for entry in found)
            if has_more and found and len(entries) < limit:
                ask()
            else:
                promise.finish(entries)

        ask()
        self._core.will_go_on(promise)
        return promise

    def watch(self, prefix: str = "", *, after: str | None = None) -> Watch:
        """What is there now, and then what changes: for ``for`` and ``async for``.

        Args:
            after: the ``cursor`` of an earlier watch, to go on from there.
        """
        if prefix != "":
            commands.check_key("prefix", prefix)
        core, cursor = self._core, checked_cursor(after)
        core.check()
        new_future = partial(core.promise, "a watch")
        feed = Feed(core.runtime, core.new_wire(), core.servers, prefix, cursor, new_future)
        core.end_with_us(feed)
        return Watch(self, feed)

    # ── writing ──

    def put(
        self,
        key: str,
        value: bytes,
        *,
        expect: int | None = None,
        ttl: float | None = None,
        bound: bool = False,
    ) -> RaftFuture[int]:
        """Set a key; the result is its revision.

        Args:
            expect: the revision that it must have, 0 = there is no such key.  Else it fails with a ConflictError.
            ttl: seconds after which the key goes.
            bound: it goes when this client does.
        """
        if ttl is not None and bound:
            raise ConfigError("a key goes after a ttl, or with this client if it is bound: decide for one")
        seconds = 0.0 if ttl is None else checked_ttl(ttl, LONGEST_TTL)
        data = commands.write({key: value}, expect=_expected(key, expect), bound=bound or seconds > 0)
        return self._send("put", data, ttl=seconds)

    def delete(self, key: str, *, expect: int | None = None) -> RaftFuture[bool]:
        """Delete a key; the result says whether there was one."""
        return self._send("delete", commands.write(deletes=[key], expect=_expected(key, expect)), bool)

    def write(
        self, puts: Mapping[str, bytes], deletes: Iterable[str] = (), expect: Mapping[str, int] | None = None
    ) -> RaftFuture[int]:
        """Put and delete several keys, all or nothing; the result is their revision.

        Args:
            expect: the revision that each of these must have, 0 = there is no such key.
        """
        return self._send("write", commands.write(puts, deletes, expect))

    def add(self, key: str, amount: int = 1) -> RaftFuture[int]:
        """Add to a number, which is kept as text; the result is the new one.  No key counts as 0."""
        return self._send("add", commands.add(key, amount))

    def update(self, key: str, change: Callable[[bytes | None], bytes | None]) -> RaftFuture[int]:
        """Set the key to ``change(value)``, again if somebody else was faster; the result is its revision.

        Args:
            change: is called with None if there is no such key, and returns None to delete it.  It must not wait for
                futures.
        """
        commands.check_key("key", key)
        if not callable(change):
            raise ConfigError(f"change={change!r:.80} is no function of the value")
        core, deadline = self._core, self._core.deadline()
        promise = core.promise("update")

        def read() -> None:
            core.read(
                ["get", key],
                0.0,
                promise.guard(lambda found: core.changer.put(partial(write, found))),
                deadline,
            )

        def write(found: list[Any] | None) -> None:
            value, revision = found or (None, 0)
            try:
                new = change(value)
                puts, deletes = ({}, [key]) if new is None else ({key: new}, [])
                core.send(commands.write(puts, deletes, {key: revision}), written, deadline=deadline)
            except Exception as error:
                promise.finish(None, error)

        def written(revision: Any, error: BaseException | None) -> None:
            if not isinstance(error, ConflictError):
                promise.finish(revision, error)
            elif core.runtime.now() >= deadline:
                promise.finish(
                    None, NotAppliedError(f"others changed {key!r:.200} each time before we could")
                )
            else:
                promise.attempt(read)

        read()
        core.will_go_on(promise)
        return promise

    def mapping(self, prefix: str, codec: Codec | None = None) -> ReplicatedDict:
        """The keys below ``prefix`` as a dict, with a copy here that is kept up to date.

        Args:
            codec: how values are written; None = ``Json()``.
        """
        commands.check_key("prefix", prefix)
        self._core.check()
        return ReplicatedDict(self, self._core, prefix, Json() if codec is None else codec)

    # ── having something alone ──

    def lock(self, name: str, *, slots: int = 1, note: bytes = b"", timeout: float | None = None) -> Lock:
        """A lock of the whole cluster, for ``with`` and ``async with``.

        Args:
            slots: how many may have it at a time; the same number everywhere.
            note: what others see of us while we have it, as for the leader of an election.
            timeout: seconds to wait for it; None = as long as it takes.
        """
        self._core.check()
        return Lock(self, self._loans, name, slots, note, timeout)

    def queue(self, name: str) -> Queue:
        """A queue of the whole cluster.  It is there once something is put in."""
        self._core.check()
        return Queue(self, self._loans, name)

    # ── state machines of one's own ──

    def apply(self, command: bytes) -> RaftFuture[Any]:
        """Have the cluster's state machine, whatever it is, apply ``command``; the result is what that returned.

        That may be None, bool, int, float, str, bytes, list or dict; a tuple arrives as a list.
        """
        if not isinstance(command, bytes):
            raise ConfigError(f"command is {type(command).__name__} and not bytes: encode it")
        return self._send("apply", command, is_for_any=True)

    def call(
        self, method: Callable[Concatenate[Any, P], T], *args: P.args, **kwargs: P.kwargs
    ) -> RaftFuture[T]:
        """Call a method of the cluster's ``Replicated``, as ``call(Accounts.deposit, "ann", 5)``."""
        data = encode_call(method, *args, **kwargs)
        call = getattr(method, MARK)
        if call.kind == "command":
            return self._send(call.name, data, is_for_any=True)
        promise = self._core.promise(call.name)
        self._core.read(["query", data], 0.0, promise.finish)
        return promise

    def _send(
        self,
        what: str,
        data: bytes,
        change: Callable[[Any], Any] | None = None,
        ttl: float = 0.0,
        is_for_any: bool = False,
    ) -> RaftFuture[Any]:
        promise = self._core.promise(what)
        finish = promise.finish if change is None else promise.follow(change)
        self._core.send(data, finish, ttl=ttl, is_for_any=is_for_any)
        return promise

    # ── the end ──

    def close(self) -> None:
        """Finish what is under way, and end: what was lent or bound to this client is free."""
        self._finalizer.detach()
        core = self._core
        if core.runtime.must_not_wait() is None:
            core.finish()
        else:
            core.end()

    def leave(self, seconds: float) -> None:
        """As ``close``, but wait no longer than that: the server in this process stops."""
        self._core.close()
        if self._core.runtime.must_not_wait() is None:
            self._core.join(seconds)

    def __enter__(self) -> Client:
        self._core.check()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    async def __aenter__(self) -> Client:
        return self.__enter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        import asyncio

        await asyncio.to_thread(self.close)


def _expected(key: str, revision: int | None) -> dict[str, int]:
    return {} if revision is None else {key: revision}


def _checked_token(token: Any) -> str | None:
    # A file that it comes from ends with a line end.
    token = token.strip() if isinstance(token, str) else token
    if token is None or (isinstance(token, str) and token and token.isascii() and token.isprintable()):
        return token
    raise ConfigError("token is no text of printable ASCII characters")  # it is a secret: not shown


def _context(tls: Any, runtime: Runtime) -> Callable[[], ssl.SSLContext]:
    import ssl

    from ..transport.tls import Tls
    from .http.transport import Contexts

    if isinstance(tls, ssl.SSLContext):
        if tls.protocol == ssl.PROTOCOL_TLS_SERVER:
            raise ConfigError("tls is a server-side SSLContext: use ssl.create_default_context(cafile=...)")
        return lambda: tls
    if not isinstance(tls, Tls):
        raise ConfigError(f"tls is {type(tls).__name__} and not a pyraft.transport.Tls or an ssl.SSLContext")
    return Contexts(tls, runtime)
