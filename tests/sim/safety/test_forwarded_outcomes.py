"""Both ends of forwarding, step by step: every order of the response, the entries and a snapshot."""

from itertools import product
from types import SimpleNamespace

import pytest

from pyraft.core.apply.forwarded import Placement
from pyraft.core.leader.forwarded import ForwardedCommands
from pyraft.core.rules.election import LogPosition
from pyraft.core.state.events import CommandsForwarded
from pyraft.errors import NotLeaderError, OutcomeUnknownError, ResultUnavailableError
from pyraft.futures import IndexFuture
from pyraft.log import Log, LogType
from tests.support.nodes import server

TERM = 2


class Member:
    """A member that has applied entry 1. The result of each further entry is its index."""

    def __init__(self):
        self.node = server()
        self.outcomes = self.node.fsm.forwarded
        self.applied = self.restored = LogPosition(1, 1)
        self.resent = []

    def forward(self, *data):
        commands = [SimpleNamespace(data=each, future=IndexFuture(self.node.runtime)) for each in data]
        placement = Placement(
            TERM, commands, 1, lambda offsets: self.resent.extend(commands[i] for i in offsets)
        )
        self.outcomes.placements[placement] = None
        return placement

    def apply(self, logs):
        for log, future in zip(logs, self.outcomes.add_futures(logs, [None] * len(logs)), strict=True):
            if future is not None:
                future.try_set_result(log.index)
        self.applied = LogPosition(logs[-1].term, logs[-1].index)
        self.settle()

    def restore(self, log):
        self.applied = self.restored = LogPosition(log.term, log.index)
        self.settle()

    def settle(self):
        self.outcomes.settle(self.applied, self.restored)

    def fates(self, placement):
        return [self._fate(command) for command in placement.commands]

    def _fate(self, command):
        future = command.future
        assert self.resent.count(command) + future.done() <= 1
        if not future.done():
            return "resent" if command in self.resent else "open"
        error = future.exception()
        return type(error) if error else future.result()


def equal_commands(terms):
    return [Log(index, int(term), LogType.COMMAND, b"x") for index, term in enumerate(terms, 2)]


@pytest.mark.parametrize("terms", ["22222", "2222", "22223", "22233", "22333", "23333", "11113", "3"])
def test_command_gets_the_result_of_its_own_entry_or_is_sent_again(terms):
    """The leader put two requests at 3 and at 4 to 5. ``terms`` are those of the committed entries from 2 on."""
    logs = equal_commands(terms)
    expected = [index if terms[index - 2 : index - 1] == "2" else "resent" for index in (3, 4, 5)]
    for size, response_at in product(range(1, 6), range(2, 8)):
        member = Member()
        first, second = member.forward(b"x"), member.forward(b"x", b"x")
        first.indexes = range(3, 4)
        for start in range(0, len(logs), size):
            if logs[start].index >= response_at:
                second.indexes = range(4, 6)
            member.apply(logs[start : start + size])
            if second.indexes and member.applied == LogPosition(TERM, 4):
                assert member.fates(second) == [4, "open"]
        second.indexes = range(4, 6)
        member.settle()
        assert member.fates(first) + member.fates(second) == expected
        assert not member.outcomes.placements


@pytest.mark.parametrize(
    ("covered", "rest", "answered", "unanswered"),
    [
        ("2", "223", [3, 4], OutcomeUnknownError),
        ("22", "23", [ResultUnavailableError, 4], OutcomeUnknownError),
        ("22", "3", [ResultUnavailableError, "resent"], OutcomeUnknownError),
        ("222", "3", [ResultUnavailableError] * 2, OutcomeUnknownError),
        ("23", "3", [OutcomeUnknownError, "resent"], OutcomeUnknownError),
        ("2223", "3", [OutcomeUnknownError] * 2, OutcomeUnknownError),
        ("11", "3", [OutcomeUnknownError, "resent"], "resent"),
    ],
)
def test_command_that_a_snapshot_may_cover_is_not_sent_again(covered, rest, answered, unanswered):
    logs = equal_commands(covered + rest)
    for indexes, expected in (range(3, 5), answered), (None, [unanswered] * 2):
        member = Member()
        placement = member.forward(b"x", b"x")
        placement.indexes, placement.is_abandoned = indexes, indexes is None
        member.restore(logs[len(covered) - 1])
        member.apply(logs[len(covered) :])
        assert member.fates(placement) == expected
        if expected[0] is ResultUnavailableError:
            assert placement.commands[0].future.index == 3


def test_without_a_response_only_commands_that_no_entry_of_their_term_equals_are_sent_again():
    member = Member()
    member.restored = LogPosition(TERM, 1)
    placement = member.forward(b"x", b"y", b"z")
    placement.is_abandoned = True
    member.apply([*equal_commands("2"), Log(3, TERM, LogType.NOOP, b"y")])
    assert member.fates(placement) == ["open"] * 3
    member.apply([Log(4, TERM + 1, LogType.COMMAND, b"z")])
    assert member.fates(placement) == [OutcomeUnknownError, "resent", "resent"]


def test_member_that_cannot_keep_more_outcomes_sends_nothing_again(monkeypatch):
    monkeypatch.setattr("pyraft.core.apply.forwarded._MAX_EARLY_OUTCOMES", 2)
    member = Member()
    placement = member.forward(b"x", b"still on its way")
    member.apply([*equal_commands("22"), Log(4, TERM, LogType.COMMAND, b"other")])
    assert member.fates(placement) == ["open"] * 2
    member.apply([Log(5, TERM, LogType.COMMAND, b"x")])
    assert member.fates(placement) == [OutcomeUnknownError] * 2


def test_exception_that_overtakes_the_response_reaches_only_its_own_caller():
    member = Member()
    placement, errors = member.forward(b"x"), member.node.fsm.unread_errors
    logs = equal_commands("22")
    for log, future in zip(logs, member.outcomes.add_futures(logs, [None, None]), strict=True):
        errors.record(log, KeyError(log.index), future)
    placement.indexes = range(3, 4)
    member.settle()
    member.settle()
    assert placement.commands[0].future.exception(0).args == (3,) and not errors.unread


def test_commands_complete_in_order_if_only_the_first_overtakes_the_response():
    member, logs, results = Member(), equal_commands("22"), []
    placement = member.forward(b"x", b"x")
    for command in placement.commands:
        command.future.add_done_callback(lambda future: results.append(future.result()))
    member.apply(logs[:1])
    placement.indexes = range(2, 4)
    member.apply(logs[1:])
    assert results == [2, 3]


def test_entry_before_an_earlier_request_casts_no_doubt_on_a_later_one():
    member, logs = Member(), equal_commands("223")
    first, second = member.forward(b"x"), member.forward(b"x")
    first.indexes, second.is_abandoned = range(3, 4), True
    member.apply(logs[:2])
    member.apply(logs[2:])
    assert member.fates(first) + member.fates(second) == [3, "resent"]


class Queue(ForwardedCommands):
    def __init__(self):
        super().__init__(server("2", max_command_bytes=100), TERM)

    def send(self, sender, number, *data, term=TERM):
        responses = []
        self.add(CommandsForwarded(responses.append, term, sender, number, [(each, b"!") for each in data]))
        return responses


@pytest.mark.parametrize("limited", ["count", "bytes"])
@pytest.mark.parametrize("fitting", [1, 2, 3, 4])
def test_leader_reports_exactly_the_indexes_that_it_appended(limited, fitting):
    sample, queue = Queue(), Queue()
    for each in sample, queue:
        each._node.runtime.wall_time_ns = lambda: 1
    sample.send(1, 1, b"a")
    (entry,) = sample.take(1, 1)
    first, second = queue.send(1, 1, b"a", b"b"), queue.send(2, 1, b"c", b"d")

    logs = queue.take(fitting, 1000) if limited == "count" else queue.take(9, fitting * len(entry.encoded))

    assert [(log.index, log.data) for log in logs] == [(2, b"a"), (3, b"b"), (4, b"c"), (5, b"d")][:fitting]
    assert first == [range(2, 2 + min(fitting, 2))] == queue.send(1, 1)
    assert second == ([range(4, 2 + fitting)] if fitting > 2 else [])
    assert queue.last_index == logs[-1].index


def test_leader_appends_nothing_after_a_command_that_is_too_large():
    queue = Queue()
    responses = queue.send(1, 1, b"a" * 99, b"b" * 100, b"c")
    assert len(queue.take(9, 1000)) == 1 and responses == [range(2, 3)]


@pytest.mark.parametrize("term", [TERM - 1, TERM + 1])
def test_leader_appends_nothing_for_another_term(term):
    queue = Queue()
    responses = queue.send(1, 1, b"a", term=term)
    assert not queue.take(9, 1000) and isinstance(responses[0], NotLeaderError)


def test_leader_appends_nothing_that_it_has_reported_as_not_appended():
    queue = Queue()
    waiting = queue.send(1, 1, b"a")
    assert queue.send(1, 1) == waiting == queue.send(2, 1) == [range(0)]
    queue.send(2, 1, b"late")
    assert not queue.take(9, 1000)
    waiting = queue.send(1, 2, b"a")
    queue.reject_all()
    assert waiting == [range(0)] and not queue.take(9, 1000)
