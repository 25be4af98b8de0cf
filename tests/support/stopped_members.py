"""Data directories of each kind of state machine with a scripted past, and the means to work on a copy."""

import shutil
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path

from pyraft import Raft, Sessions, Store
from pyraft.server import Server, serve_operators
from pyraft.store._sessions.dispatch import class_versions
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, elect, without_past_snapshots
from tests.support.word_lists import Kind, spelled


@dataclass(frozen=True)
class State:
    """The words, the class version, and the keys of a store beside the state machine."""

    words: tuple[str, ...] = ()
    version: int = 1
    keys: tuple[str, ...] = ()

    def plus(self, word):
        return replace(self, words=(*self.words, spelled(word, self.version)))


@dataclass(frozen=True)
class Application:
    """A kind of state machine in its host. It runs the newest class, and migrates only if it is told to.

    Attributes:
        host: "raft" for ``Raft.open``, "server" for a ``Server``, or "server with store".
    """

    kind: Kind
    host: str

    @property
    def has_keys(self):
        return self.host == "server with store" or self.kind.classes == (Store,)

    def fsm_option(self, version=None):
        cls = self.kind.classes[-1 if version is None else version - 1]
        return "--fsm", f"{cls.__module__}:{cls.__name__}"

    def new_fsm(self):
        """Return the state machine as ``Raft`` receives it."""
        fsm = self.kind.classes[-1]()
        return fsm if self.host == "raft" else Sessions(fsm, store=self.host == "server with store")

    @contextmanager
    def run(self, directory, network=None, id="n1", address=None, joins=False, **settings):
        """Yield a running ``Member``. An empty member founds a cluster of one, unless it ``joins``."""
        address, fsm, server = address or id, self.new_fsm(), None
        options = {
            "id": id,
            "fsm": fsm,
            "transport": InmemTransport(network or InmemNetwork(), address),
            "config": config(**settings),
            "bootstrap": None if joins else {id: address},
        }
        with ExitStack() as stack:
            if self.host == "raft":
                raft = stack.enter_context(Raft.open(directory, joining=joins, **options))
            else:
                options |= {"clients": "127.0.0.1:0", "standby": joins, "hold_migrations": True}
                server = stack.enter_context(Server(directory, **options))
                raft = server.raft
            yield Member(self.kind, raft, server)


@dataclass(frozen=True)
class Member:
    kind: Kind
    raft: Raft
    server: Server | None

    def serving_operators(self):
        """Return a context in which the CLI can reach this member through its directory."""
        return serve_operators(self.raft) if self.server is None else nullcontext()

    def state(self):
        def read(fsm):
            inner = fsm.fsm if isinstance(fsm, Sessions) else fsm
            beside = fsm.store if isinstance(fsm, Sessions) and fsm.store is not inner else None
            keys = () if beside is None else tuple(entry.key for entry in beside.page().entries)
            return State(tuple(self.kind.read(inner)), class_versions(fsm)[0], keys)

        return self.raft.read(read, WAIT_TIMEOUT).result()

    def write(self, word, version):
        command = self.kind.encode(self.kind.classes[version - 1], word)
        if self.server is None:
            self.raft.apply(command, WAIT_TIMEOUT, forward=True).result()
        else:
            with self.server.client(timeout=WAIT_TIMEOUT) as client:
                client.apply(command).result()

    def assert_serves(self, state):
        """Check the whole state and its version, and that a further write follows that version's rules.

        Returns:
            The state after that write.
        """
        assert self.state() == state
        self.write(word := f"more{len(state.words)}", state.version)
        assert self.state() == state.plus(word)
        status = self.raft.status()
        assert (status.changed_replay, status.divergences) == (None, ())
        return state.plus(word)


@dataclass(frozen=True)
class Past:
    """A stopped member's directory, which must not be changed, and what has happened in it.

    Attributes:
        steps: The steps that ``make_past`` has run.
        backup: A backup of the final ``state``.
        before: For each word, an index that a rewind passes to leave out that word, and the state before it.
    """

    steps: tuple[str, ...]
    directory: Path
    backup: Path
    state: State
    before: dict[str, tuple[int, State]]


def make_past(application, steps, folder):
    """Run ``steps`` on a new member in ``folder``, which takes no snapshot by itself.

    "snapshot" keeps the log, "compact" is a snapshot that deletes the log, and "migrate" activates version 2.
    Any other step is a word to write.
    """
    state, before, directory, backup = State(), {}, folder / "member", folder / "final.backup"
    with without_past_snapshots(), application.run(directory) as member:
        raft = elect([member.raft])
        if member.server is not None:
            member.server._snapshots_at_stop = False
        if application.host == "server with store":
            with member.server.client(timeout=WAIT_TIMEOUT) as client:
                client.put("beside", b"x").result()
            state = replace(state, keys=("beside",))
        for step in steps:
            if step in ("snapshot", "compact"):
                raft._node.reload(replace(raft.config, trailing_logs=0 if step == "compact" else 1000))
                raft.snapshot().result(WAIT_TIMEOUT)
            elif step == "migrate":
                state = replace(state, version=raft.migrate(WAIT_TIMEOUT).result())
                assert state.version == 2
            else:
                before[step] = raft.barrier().result(WAIT_TIMEOUT) + 1, state
                member.write(step, state.version)
                state = state.plus(step)
    # A backup leaves a snapshot behind, so it is taken from a copy.
    with application.run(shutil.copytree(directory, folder / "copy")) as member:
        elect([member.raft]).backup(backup).result(WAIT_TIMEOUT)
    return Past(tuple(steps), directory, backup, state, before)
