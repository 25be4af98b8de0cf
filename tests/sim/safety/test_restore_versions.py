"""A restore is refused if a member reports that it cannot load the backup's class version, and only then."""

from io import BytesIO

import pytest

from pyraft import FSM, RaftShutdownError, Replicated, Sessions, SnapshotFailedError, VersionedFSM, command
from pyraft.messages import AskRequest
from pyraft.store import SqliteFSM
from pyraft.store._sessions.dispatch import class_versions
from tests.support.word_lists import KINDS, Plain
from tests.support.write_scripts import WriteScript

TIMEOUT = 1.0
MIGRATING = [name for name, kind in KINDS.items() if len(kind.classes) > 1]
WRAPPERS = pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions], ids=["alone", "with sessions"])


class OnlyObjects2(Replicated, version=2, previous=None):
    def __init__(self):
        self.words = []

    @command
    def add(self, word):
        self.words.append(word.upper())


class Objects3(OnlyObjects2, version=3, previous=OnlyObjects2):
    def migrate(self, old):
        self.words = list(old.words)


class OnlyRows2(SqliteFSM, version=2, previous=None):
    schema = "CREATE TABLE words (word TEXT, length INTEGER)"

    @command
    def add(self, word):
        self.db.execute("INSERT INTO words VALUES (?, ?)", [word.upper(), len(word)])


class Releases(WriteScript):
    """The servers n1, n2 and so on run these classes of one kind, and n1 leads."""

    _has_builtin_fsm, _has_mixed_code = False, True

    def __init__(self, kind, *classes, wrap=lambda fsm: fsm):
        self.kind, self.classes, self.wrap = kind, classes, wrap
        super().__init__(len(classes), TIMEOUT, pre_vote=True, fsm=lambda: wrap(classes[0]()))

    def _new_fsm(self, server):
        return self.wrap(self.classes[int(server.id[1:]) - 1]())

    def add(self, word, version):
        self.servers["n1"].raft.apply(self.kind.encode(self.kind.classes[version - 1], word)).result(5)

    def states(self, *servers):
        """Return the distinct states of ``servers``, each as its version and its words."""

        def read(fsm):
            return class_versions(fsm)[0], *self.kind.read(fsm.fsm if isinstance(fsm, Sessions) else fsm)

        return {server.raft.read(read, 5).result(6) for server in servers}


def backup(kind, version, wrap=lambda fsm: fsm):
    with Releases(kind, kind.classes[version - 1], wrap=wrap) as (script, n1):
        if version > 1:
            n1.raft.migrate().result(10)
        script.add("saved", version)
        n1.raft.backup(file := BytesIO()).result(5)
    return BytesIO(file.getvalue())


def asks(request):
    return isinstance(request, AskRequest) and request.to.startswith("\0version")


@WRAPPERS
@pytest.mark.parametrize("name", MIGRATING)
def test_a_backup_that_is_too_new_for_the_followers_changes_nothing(name, wrap):
    old, new = (kind := KINDS[name]).classes
    file = backup(kind, 2, wrap)
    with Releases(kind, new, old, old, wrap=wrap) as (script, *servers):
        script.add("ant", 1)
        with pytest.raises(SnapshotFailedError, match="class version 2, which is missing on n2, n3"):
            servers[0].raft.restore(file).result(10)
        script.add("bee", 1)
        assert script.states(*servers) == {(1, "ant", "bee")}
        script.restart(servers[0])
        assert script.states(*servers) == {(1, "ant", "bee")}


@WRAPPERS
@pytest.mark.parametrize(
    ("name", "lacking"), [("replicated", OnlyObjects2), ("replicated", Objects3), ("sqlite", OnlyRows2)]
)
def test_a_backup_that_is_too_old_for_the_followers_changes_nothing(name, lacking, wrap):
    file = backup(kind := KINDS[name], 1, wrap)
    with Releases(kind, kind.classes[1], lacking, lacking, wrap=wrap) as (script, *servers):
        with pytest.raises(SnapshotFailedError, match="class version 1, which is missing on n2, n3"):
            servers[0].raft.restore(file).result(10)
        script.add("ant", 2)
        assert script.states(*servers) == {(2, "ANT")}


def test_a_non_voter_counts_until_it_is_stopped():
    old, new = (kind := KINDS["versioned"]).classes
    file = backup(kind, 2)
    with Releases(kind, new, new, old) as (script, n1, n2, n3):
        n1.raft.demote_voter("n3").result(5)
        with pytest.raises(SnapshotFailedError, match="missing on n3"):
            n1.raft.restore(BytesIO(file.getvalue())).result(10)
        script.crash(n3)
        n1.raft.restore(file).result(10)
        assert script.states(n1, n2) == {(2, "SAVED")}


def answer_without_the_oldest_version(script, server):
    server.raft._node.code_versions.channel.rpc.handler = lambda _: b'{"code_version": 1, "migrates_to": 2}'


def reject_the_channel(script, server):
    server.raft._node._channels = ()


SILENCES = {
    "down": lambda script, server: script.crash(server),
    "frozen": lambda script, server: script.freeze(server),
    "a dead connection": lambda script, server: script.intercept("hold request", asks, dst=server),
    "like Go": reject_the_channel,
    "a partial answer": answer_without_the_oldest_version,
}


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("silence", SILENCES)
def test_a_member_that_does_not_tell_is_no_obstacle(silence, version):
    file = backup(kind := KINDS["replicated"], version)
    with Releases(kind, *[kind.classes[1]] * 3) as (script, n1, n2, n3):
        SILENCES[silence](script, n3)
        n1.raft.restore(file).result(2.5 * TIMEOUT)
        assert script.states(n1, n2) == {(1, "saved") if version == 1 else (2, "SAVED")}


def test_a_transport_without_questions_is_no_obstacle():
    file = backup(kind := KINDS["versioned"], 2)
    with Releases(kind, *[kind.classes[1]] * 3) as (_, n1, _, _):
        n1.raft._transport.carries_questions = False
        n1.raft.restore(file).result(TIMEOUT)


@pytest.mark.parametrize("name", MIGRATING)
def test_a_backup_from_before_the_migration_is_restored_during_a_release(name):
    old, new = (kind := KINDS[name]).classes
    file = backup(kind, 1)
    with Releases(kind, new, new, old) as (script, *servers):
        servers[0].raft.restore(file).result(TIMEOUT)
        assert script.states(*servers) == {(1, "saved")}


class OwnSwitch(Plain, VersionedFSM):
    """A class that keeps its version itself. Here, every backup has version 2."""

    code_version = 2

    def restore(self, source):
        super().restore(source)
        self.version = 2


class Declared(Plain, VersionedFSM, version=2):
    def restore(self, source):
        super().restore(source)
        self.version = 2


def test_a_version_that_the_application_has_raised_itself_needs_no_declaration():
    file = backup(kind := KINDS["plain"], 1)
    with Releases(kind, Declared, OwnSwitch, OwnSwitch) as (script, *servers):
        servers[0].raft.restore(file).result(TIMEOUT)
        script.add("ant", 1)
        assert {state[1:] for state in script.states(*servers)} == {("saved", "ANT")}


def test_a_stop_does_not_wait_for_a_silent_member():
    file = backup(kind := KINDS["versioned"], 2)
    with Releases(kind, *[kind.classes[1]] * 3) as (script, n1, _, n3):
        rule = script.intercept("hold request", asks, dst=n3)
        restored = n1.raft.restore(file)
        script.until(lambda: rule.held)
        n1.raft.shutdown().result(TIMEOUT / 2)
        assert isinstance(restored.exception(0), RaftShutdownError)


class Forwarding(FSM):
    """An application's wrapper, behind which a member cannot report its class version."""

    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)

    def apply(self, log):
        return self._inner.apply(log)

    def snapshot(self):
        return self._inner.snapshot()

    def restore(self, source):
        self._inner.restore(source)


@WRAPPERS
def test_members_behind_a_wrapper_of_the_application_accept_a_migrated_backup(wrap):
    file = backup(kind := KINDS["replicated"], 2, wrap)
    new = kind.classes[1]
    with Releases(kind, new, new, new, wrap=lambda fsm: wrap(Forwarding(fsm))) as (script, *servers):
        servers[0].raft.restore(file).result(10)

        assert script.states(*servers) == {(1, "SAVED")}
