"""A recovery with several voters keeps the order of their logs, and the Log Matching property."""

from itertools import combinations, count, product

import pytest

from pyraft import Config, Configuration, Log, LogType, StorageError
from pyraft.configuration import encode_configuration
from pyraft.core.apply.events import CapturedState
from pyraft.core.apply.persist import write_snapshot
from pyraft.core.rules.election import MAX_TERM, CatchUpTarget, HardState
from pyraft.core.rules.log_checksum import unique_noop_data
from pyraft.core.state.node_state import HARD_STATE_KEY, encode_hard_state, load_hard_state
from pyraft.logstore import InmemStore, LogStore
from pyraft.logstore._custom import GuardedLog, expects_entries
from pyraft.recovery import recover_cluster, recover_members
from pyraft.snapshots import InmemSnapshotStore
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import Recorder

OLD, NEW, TYPO = (Configuration.of_voters({"n1": "a", "n2": address}) for address in "bcd")
REVERSED = Configuration(NEW.servers[::-1])
ALONE = Configuration.of_voters({"n1": "a"})
ATTEMPTS = [(), (NEW,), (TYPO,), (ALONE,), (TYPO, ALONE), (ALONE, TYPO, OLD)]
OLDEST_FIRST = [(), (2,), (2, 2), (2, 2, 2), (2, 2, 2, 2), (2, 3), (2, 3, 3), (4,)]
"""The terms of the entries after the first."""
AFTER_A_RECOVERY = 5_000_000  # a term


class Survivor(InmemStore):
    """The stores of a stopped server. They fail after ``writes_left`` writes, and replace entries in two steps."""

    writes_left = float("inf")
    replace_suffix = LogStore.replace_suffix

    def __init__(self, terms, id="n1"):
        super().__init__()
        self.id, self.snapshots = id, InmemSnapshotStore()
        self.append(1, LogType.CONFIGURATION, encode_configuration(OLD))
        for term in terms:
            self.append(term, LogType.COMMAND, b"x")

    def append(self, term, type, data, now=0):
        self.store_logs([Log(self.last_index() + 1, term, type, data, appended_at=now)])

    def compact(self, members):
        last = self.get_log(self.last_index())
        state = CapturedState(b"", last.index, last.term, members, 1)
        write_snapshot(self.snapshots, state, InmemTransport(InmemNetwork(), "a"), b"")
        self.delete_range(1, last.index)

    def recover(self, *attempts):
        """Recover once with each list, and return the term, index and data of every entry."""
        for members in attempts:
            recover_members(self.id, self, self, self.snapshots, members)
        logs = map(self.get_log, range(self.first_index() or 1, self.last_index() + 1))
        return [(log.term, log.index, log.data) for log in logs]

    def count_write(self):
        self.writes_left -= 1
        if self.writes_left < 0:
            raise OSError("the sync failed")

    def set(self, key, value):
        self.count_write()
        super().set(key, value)

    def store_logs(self, logs):
        self.count_write()
        super().store_logs(logs)

    def delete_range(self, first, last):
        self.count_write()
        super().delete_range(first, last)


@pytest.mark.parametrize("offset", [0, AFTER_A_RECOVERY])
@pytest.mark.parametrize("members", [OLD, NEW], ids=["same members", "new members"])
def test_earlier_attempts_and_ids_do_not_change_the_order(members, offset):
    for ours, theirs, attempts in product(OLDEST_FIRST, OLDEST_FIRST, ATTEMPTS):
        one = Survivor([term + offset for term in ours]).recover(*attempts, members)
        other = Survivor([term + offset for term in theirs], "n2").recover(members)
        if ours != theirs:
            assert (one[-1][:2] < other[-1][:2]) == (OLDEST_FIRST.index(ours) < OLDEST_FIRST.index(theirs))
        elif ours:
            assert one == other


def test_next_election_is_above_the_entries_of_every_voter():
    for (older, newer), attempts in product(combinations(OLDEST_FIRST, 2), ATTEMPTS):
        (behind := Survivor(older, "n2")).recover(NEW)
        assert Survivor(newer).recover(*attempts, NEW)[-1][0] < load_hard_state(behind).term


def test_logs_that_share_an_index_and_term_are_equal_up_to_there():
    for ours, theirs, members in product(OLDEST_FIRST, OLDEST_FIRST, [NEW, TYPO, REVERSED]):
        one, other = Survivor(ours).recover(NEW), Survivor(theirs, "n2").recover(members)
        for index in range(1, min(len(one), len(other)) + 1):
            assert one[index - 1][0] != other[index - 1][0] or one[:index] == other[:index]


def test_cluster_that_never_had_a_leader_gets_one_unique_entry():
    for attempts in ATTEMPTS:
        assert len((survivor := Survivor([])).recover(*attempts, NEW)) == 3
        assert survivor.get_log(2).type is LogType.NOOP


@pytest.mark.parametrize("is_compacted", [False, True])
def test_recovery_that_has_succeeded_is_not_repeated(is_compacted):
    (survivor := Survivor([2])).recover(NEW)
    survivor.append(load_hard_state(survivor).term + 1, LogType.NOOP, b"leader")
    if is_compacted:
        survivor.compact(NEW)
    before = survivor.recover()

    assert survivor.recover(NEW) == survivor.recover(REVERSED) == before
    assert survivor.recover(OLD)[-1][1:] == (5, encode_configuration(OLD))
    assert survivor.recover(ALONE, NEW) == before


def test_server_that_missed_the_last_change_does_not_win():
    (current := Survivor([2], "n2")).append(2, LogType.CONFIGURATION, encode_configuration(NEW))
    assert Survivor([2]).recover(NEW)[-1] < current.recover(NEW)[-1]


@pytest.mark.parametrize(("term", "delay"), [(3, 0), (AFTER_A_RECOVERY, 1)])
def test_membership_change_of_a_new_leader_is_kept(term, delay):
    survivor = Survivor([2])
    survivor.append(term, LogType.NOOP, unique_noop_data(7), now=7)
    survivor.append(term, LogType.CONFIGURATION, encode_configuration(TYPO), now=7 + delay)
    assert survivor.recover() == survivor.recover(NEW)[:-1]


@pytest.mark.parametrize(("attempt", "committed"), [(TYPO, 3), (ALONE, 3), (ALONE, 4)])
def test_committed_entries_of_a_recovery_are_kept(attempt, committed):
    (leader := Survivor([2])).recover(attempt)
    (follower := Survivor([2], "n2")).stage_commit_index(committed)
    follower.store_logs(leader.get_logs(3, leader.last_index(), 1000))

    assert follower.recover(OLD, NEW)[:-1] == leader.recover()


def test_terms_do_not_overflow():
    survivor = Survivor([MAX_TERM - 1])
    assert survivor.recover(NEW)[-1][0] == load_hard_state(survivor).term == MAX_TERM


def test_one_voter_gets_two_entries_in_its_stored_term():
    survivor = Survivor([2])
    terms = [term for term, *_ in survivor.recover(ALONE)[2:]]
    assert terms == [load_hard_state(survivor).term] * 2 and 2**16 < terms[0] < 2**17
    assert survivor.recover() == survivor.recover(ALONE)


@pytest.mark.parametrize("with_snapshot", [False, True])
@pytest.mark.parametrize(("members", "gap"), [(ALONE, 2**16), (NEW, 2**22)])
def test_stored_term_rises_and_nothing_keeps_the_server_from_voting(members, gap, with_snapshot):
    survivor = Survivor([2])
    survivor.set(HARD_STATE_KEY, encode_hard_state(HardState(AFTER_A_RECOVERY, "n2", CatchUpTarget(2, 9))))
    if with_snapshot:
        parts = survivor, survivor, survivor.snapshots, InmemTransport(InmemNetwork(), "a")
        recover_cluster(Config(local_id="n1"), Recorder(), *parts, members)
    else:
        survivor.recover(members)

    state = load_hard_state(survivor)
    assert state == HardState(state.term) and state.term > AFTER_A_RECOVERY + gap


def test_loss_of_a_custom_log_is_still_noticed_afterward():
    GuardedLog(survivor := Survivor([]), survivor)
    survivor.recover(TYPO, NEW)
    assert expects_entries(survivor)


@pytest.mark.parametrize("id", ["n1", "n2"])
@pytest.mark.parametrize("term", [2, AFTER_A_RECOVERY])
@pytest.mark.parametrize("attempts", [(), (TYPO,)], ids=["first", "corrected"])
def test_failure_of_any_write_leaves_a_server_that_can_start_and_recover(id, term, attempts):
    def prepare():
        (survivor := Survivor([term], id)).compact(OLD)
        survivor.recover(*attempts)
        GuardedLog(survivor, survivor)  # As a start does, this records whether the log has entries.
        return survivor

    for members in OLD, NEW, REVERSED:
        for writes in count():
            survivor = prepare()
            survivor.writes_left = writes
            try:
                survivor.recover(members)
                break
            except StorageError:
                del survivor.writes_left
            GuardedLog(survivor, survivor)
            assert all(term <= load_hard_state(survivor).term for term, *_ in survivor.recover())
            assert survivor.recover(members) == prepare().recover(members)
        assert writes


def test_snapshot_with_the_listed_members_does_not_hide_a_later_change():
    (survivor := Survivor([AFTER_A_RECOVERY])).compact(NEW)
    survivor.store_logs([Log(3, AFTER_A_RECOVERY, LogType.CONFIGURATION, encode_configuration(OLD))])
    assert survivor.recover(NEW)[-1][1:] == (4, encode_configuration(NEW))
