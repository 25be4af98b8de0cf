"""A ``Store`` beside another state machine, in memory and on disk."""

import io
from random import Random

import pytest

from pyraft import FSM, CommandFailedError, CorruptStoreError, Sessions, Store
from pyraft._fsm.capabilities import capture_digest, disk_state
from pyraft.store import commands, extensions, read_answer
from pyraft.store._sessions import side_store
from pyraft.store.versions import MAX_VERSION, SIDE_STORE, StoreRequiredError, raise_version
from tests.support.sessions_on_disk import Counter, Disk, Member, entry, persisted

ENABLE = [entry(1, raise_version(MAX_VERSION)), entry(2, extensions.enable_store())]
PUT = commands.write({"a": b"1"})


class Recorder(FSM):
    def __init__(self):
        self.data, self.ended = b"start", []

    def apply(self, log):
        self.data += log.data

    def session_ended(self, session, log):
        self.ended.append(session)

    def snapshot(self):
        return self.data

    def restore(self, source):
        self.data = source.read()

    def digest(self):
        return self.data


class DiskMember(Member):
    def __init__(self, disk):
        self.disk, self.fsm = disk, Sessions(Counter(disk), store=True)
        self.state = disk_state(self.fsm)
        self.state.open("")


def applied(*logs, store=True):
    fsm = Sessions(Recorder(), store=store)
    for log in logs:
        fsm.apply(log)
    return fsm


def to_store(index, data, **session):
    return entry(index, extensions.do_in_store(**session), data)


def saved(fsm):
    return persisted(fsm.snapshot())


def digest(fsm):
    return capture_digest(fsm)()


def test_enabling_the_store_covers_the_version_of_every_verb_that_needs_no_session():
    later = {verb for verb, version in commands.VERB_VERSIONS.items() if version > SIDE_STORE}
    assert later == {"take_job", "received", "retry"}


def test_only_the_extension_decides_which_part_receives_a_command():
    fsm = applied(*ENABLE, entry(3, extensions.do(), PUT), entry(4, b"", PUT))
    assert (fsm.fsm.data, fsm.store.get("a")) == (b"start" + PUT * 2, None)

    assert read_answer(fsm.apply(to_store(5, PUT))) == 5
    assert (fsm.fsm.data, fsm.store.get("a").value) == (b"start" + PUT * 2, b"1")


def test_option_changes_nothing_until_the_store_is_enabled():
    logs = [
        entry(1, extensions.enable_store()),  # The cluster version is too low.
        entry(2, extensions.open_session(5)),
        to_store(3, PUT, session=2, number=1),
        entry(4, extensions.set_limit("store_bytes", 1)),
        entry(5, extensions.end_session(2)),
        entry(6, raise_version(MAX_VERSION)),
    ]
    with_option, without = applied(), applied(store=False)
    for log in logs:
        assert with_option.apply(log) == without.apply(log)
        assert (saved(with_option), digest(with_option)) == (saved(without), digest(without))
    assert saved(with_option.store) == saved(Store())
    with pytest.raises(CommandFailedError, match="BadCommand"):
        read_answer(with_option.apply(to_store(7, PUT)))


def test_member_without_the_option_stops_at_the_entry_the_snapshot_and_the_state_on_disk():
    with pytest.raises(StoreRequiredError, match="the log.*store=True") as raised:
        applied(*ENABLE, store=False)
    assert applied(store=False).is_fatal(raised.value)
    for fsm in applied(store=False), Sessions(Store()):
        with pytest.raises(StoreRequiredError, match="the snapshot"):
            fsm.restore(io.BytesIO(saved(applied(*ENABLE))))
    member = DiskMember(Disk())
    member.apply(*ENABLE)
    with pytest.raises(StoreRequiredError, match="the state on disk"):
        Member(member.disk)


def test_snapshot_and_digest_cover_both_parts():
    large = commands.write({"large": bytes(600_000), "more": bytes(300_000)})
    logs = [*ENABLE, entry(3, b"", b"x"), to_store(4, large)]
    fsm, restored = applied(*logs), applied()
    restored.restore(io.BytesIO(saved(fsm)))

    assert (saved(restored), digest(restored)) == (saved(fsm), digest(fsm))
    assert (restored.fsm.data, restored.store.get("large").value) == (b"startx", bytes(600_000))
    assert len({digest(other) for other in (fsm, applied(*logs[:3]), applied(*ENABLE, logs[3]))}) == 3
    with pytest.raises(CorruptStoreError, match="truncated"):
        restored.restore(io.BytesIO(saved(fsm)[:500_000]))

    restored.restore(io.BytesIO(saved(applied())))
    assert (restored.is_store_enabled, restored.store.get("large")) == (False, None)


def test_both_parts_share_sessions_and_a_retry_is_applied_once():
    add = to_store(5, commands.add("n", 1), session=3, number=2)
    ephemeral = to_store(6, commands.write({"a": b""}, bound=True), session=3, number=3)
    fsm = applied(
        *ENABLE, entry(3, extensions.open_session(5)), entry(4, extensions.do(3, 1)), add, ephemeral
    )
    assert read_answer(fsm.apply(to_store(7, add.data, session=3, number=2))) == 1

    fsm.apply(entry(8, extensions.end_session(3)))
    assert (fsm.fsm.ended, fsm.store.get("a"), fsm.store.get("n").value) == ([3], None, b"1")


def test_ttl_session_ends_early_only_if_it_belonged_to_the_store():
    ephemeral = commands.write({"a": b""}, bound=True)
    fsm = applied(
        *ENABLE, entry(3, extensions.do(ttl=9)), to_store(4, ephemeral, ttl=9), to_store(5, ephemeral, ttl=9)
    )
    assert (list(fsm.open), fsm.fsm.ended) == ([3, 5], [4])


def test_session_that_a_restore_closed_outlives_its_last_key():
    bound = to_store(4, commands.write({"a": b"1"}, bound=True), session=3, number=1)
    restored, fsm = applied(*ENABLE), applied()
    restored.restore_backup(
        io.BytesIO(saved(applied(*ENABLE, entry(3, extensions.open_session(5)), bound))), 9
    )
    fsm.restore(io.BytesIO(saved(restored)))

    fsm.apply(to_store(10, PUT))
    assert (fsm.open, fsm.fsm.ended) == ({3: pytest.approx(5)}, [])
    assert not fsm.is_open(3, ttl=5)

    fsm.apply(entry(11, extensions.end_session(3)))
    assert fsm.fsm.ended == [3]


def test_backup_from_before_the_store_leaves_it_enabled_and_its_locks_held():
    acquire = to_store(5, commands.acquire("lock", 1), session=3, number=1)
    fsm = applied(*ENABLE, entry(3, extensions.open_session(5)), to_store(4, PUT), acquire)

    assert fsm.restore_backup(io.BytesIO(saved(applied())), 9)

    assert (fsm.is_store_enabled, fsm.store.get("a"), len(fsm.store.holders("lock"))) == (True, None, 1)
    assert applied(*ENABLE).restore_backup(io.BytesIO(saved(applied(ENABLE[0]))), 9)


def test_backup_with_the_store_enables_it_on_disk():
    source, member = DiskMember(Disk()), DiskMember(Disk())
    source.apply(*ENABLE, entry(3, extensions.open_session(5)), to_store(4, PUT), entry(5, b""))
    backup = saved(source.fsm)

    assert member.fsm.restore_backup(io.BytesIO(backup), 9)
    rewritten = persisted(member.fsm.rewritten_backup(lambda: io.BytesIO(backup)))
    member.state.commit({})

    restarted = DiskMember(member.disk).fsm
    assert saved(restarted) == rewritten
    assert (restarted.cluster_version, restarted.fsm.count, restarted.store.get("a").value) == (3, 1, b"1")


def draw_entry(rng, index, fsm):
    clients = [id for id, session in fsm._table.open.items() if session.next]
    if len(clients) < 2:
        return entry(index, extensions.open_session(5))
    session, key = rng.choice(clients), rng.choice("abcdef")
    numbers = {"session": session, "number": fsm._table.open[session].next}
    ends = [
        end(grant.shelf, grant.ticket)
        for grant in fsm.store.grants(session)
        for end in (commands.ack, commands.release)
    ]
    for_store = [
        commands.write({key: rng.randbytes(rng.randrange(400))}, bound=rng.random() < 0.5),
        commands.write(deletes=[key]),
        commands.enqueue("queue", b"job"),
        commands.acquire(*rng.choice([("queue", 0), ("lock", 1)])),
        *ends[:2],
    ]
    return rng.choice(
        [
            *(to_store(index, data, **numbers) for data in for_store * 3),
            to_store(index, commands.write({key: b""}, bound=True), ttl=5),
            entry(index, extensions.do(**numbers)),
            entry(index, extensions.end_session(rng.choice([*fsm.open]))),
            entry(index, extensions.set_limit("store_bytes", rng.choice([1000, 1 << 20]))),
        ]
    )


@pytest.mark.parametrize("seed", range(2))
def test_member_that_restarts_after_every_batch_equals_one_that_never_does(seed, monkeypatch):
    monkeypatch.setattr(side_store, "_MIN_JOURNAL_BYTES", 3000)
    rng, steady, disk = Random(seed), DiskMember(Disk()), Disk()
    assert DiskMember(disk).apply(*ENABLE) == steady.apply(*ENABLE)
    for first in range(3, 400, 5):
        logs, expected = [], []
        for index in range(first, first + 5):
            logs.append(draw_entry(rng, index, steady.fsm))
            expected += steady.apply(logs[-1])
        DiskMember(disk).fsm.apply(logs[0])  # A crash before the commit.
        member = DiskMember(disk)
        assert member.apply(*logs) == expected
        if rng.random() < 0.1:
            member.fsm.restore(io.BytesIO(saved(steady.fsm)))
            member.state.commit({})
        assert digest(DiskMember(disk).fsm) == digest(DiskMember(steady.disk).fsm) == digest(steady.fsm)


def test_commits_do_not_rewrite_the_store_and_the_journal_stays_bounded():
    member, written = DiskMember(Disk()), 0
    member.apply(*ENABLE, to_store(3, commands.write({"large": bytes(1 << 20)})))
    for index in range(4, 3004):
        member.apply(to_store(index, commands.write({"a": bytes(1000)})))
        written += sum(len(value or b"") for value in member.disk.last_commit.values())
    assert written < 3000 * 2500
    assert sum(map(len, member.disk.metadata.values())) < 2.1 * (1 << 20)


def test_missing_journal_record_is_reported_as_corruption():
    member = DiskMember(Disk())
    member.apply(*ENABLE)
    member.apply(to_store(3, PUT), to_store(4, PUT))
    del member.disk.metadata[min(member.disk.last_commit)]
    with pytest.raises(CorruptStoreError, match="keys, locks and queues"):
        DiskMember(member.disk)
