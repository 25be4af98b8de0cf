"""The digests of command outcomes, and the verdicts on digests that differ."""

import random
from zlib import crc32

import pytest

from pyraft._fsm.capabilities import capabilities_of
from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.core.apply.fsm_runner import FsmRunner
from pyraft.core.apply.record import outcomes
from pyraft.core.apply.record.outcomes import RESULTS, OutcomeHistory
from pyraft.core.rules.disputes import Dispute, assign_majorities
from pyraft.core.state.node_log import NodeLog
from pyraft.errors import CommandFailedError, ConflictError
from pyraft.fsm import BatchingFSM
from pyraft.log import Log, LogType
from pyraft.logstore import InmemStore
from pyraft.runtime.threads import ThreadRuntime
from pyraft.store import Sessions, Store, commands
from pyraft.store._encoding.codec import pack_answer, pack_refusal
from pyraft.store.extensions import _NO_SESSION
from pyraft.testing import local_cluster
from tests.support.clusters import Recorder

THREE = Configuration(tuple(Server(id, id) for id in "abc"))


@pytest.mark.parametrize("size", [0, 16_383, 16_384, 40_000])
def test_digest_of_a_large_outcome_is_its_plain_checksum(size):
    outcome = random.Random(size).randbytes(size)
    history = OutcomeHistory(RESULTS, 0)
    history.add(1, outcome)
    history.add_batch(2, [b"", outcome])
    history.advance(3)

    assert (history.digest(0, 1), history.digest(2, 3)) == (crc32(outcome, 1), crc32(outcome, 3))


@pytest.mark.parametrize("start", [2**32 - 3, 2**51 + 2**31])
def test_checksums_start_from_the_low_32_bits_of_the_index(start):
    history = OutcomeHistory(RESULTS, start)
    history.add(start + 1, b"a")
    history.add_batch(start + 2, [b"a"] * 2)
    history.add(start + 4, b"a")
    history.advance(start + 4)

    for index in range(start + 1, start + 5):
        assert history.digest(index - 1, index) == crc32(b"a", index % 2**32)


@pytest.mark.parametrize("density", [1.0, 0.3, 0.02])
@pytest.mark.parametrize("start", [0, 13])
def test_digests_stay_correct_in_bounded_memory(monkeypatch, density, start):
    for name, value in {"BLOCK": 8, "EXACT_OUTCOMES": 10, "MAX_BLOCKS": 6}.items():
        monkeypatch.setattr(outcomes, name, value)
    rng, history, sums = random.Random(1), OutcomeHistory(RESULTS, start), {start: 0}
    for index in range(start + 1, 3000):
        sums[index] = sums[index - 1]
        if rng.random() < density:
            history.add(index, b"result")
            sums[index] += crc32(b"result", index)
        if index % 3:
            continue
        history.advance(index)
        extent = history.extent()
        after = rng.randint(max(start, extent.start - 20), index)
        digest = history.digest(after, index)
        if digest is not None or after >= extent.exact_from or (after >= extent.start and not after % 8):
            assert digest == (sums[index] - sums[after]) % 2**32
        assert history.digest(after, index + 1) is None
        assert len(history._sums.indexes) <= 3 * 10 + 6
    assert history.extent().start > start


def compared(answer):
    return capabilities_of(Sessions(Store())).encode_result(
        Log(1, 1, LogType.COMMAND, b"", _NO_SESSION), answer
    )


def test_a_forwarding_wrapper_has_its_results_compared_only_inside_sessions():
    class Forwarding(Recorder):
        def __getattr__(self, name):
            return getattr(store, name)

    store, log = Store(), Log(1, 1)
    encoded = capabilities_of(store).encode_result(log, 7)

    assert capabilities_of(Forwarding()).encode_result is None
    assert capabilities_of(Sessions(Forwarding())).encode_result(log, 7) == encoded != b""
    assert capabilities_of(Sessions(Recorder())).encode_result(log, 7) == b""


@pytest.mark.parametrize("kind", ["E", "E" * 31, "E" * 32, "E" * 300])
def test_error_messages_are_not_compared(kind):
    one, other = (pack_refusal(CommandFailedError(kind, text)) for text in ("at 0x7f01", "another wording"))

    assert compared(one) == compared(other)


def test_order_of_dict_keys_is_not_compared():
    assert compared(pack_answer([{"a": 1, 2: {"x": 0, "y": 1}}])) == compared(
        pack_answer([{2: {"y": 1, "x": 0}, "a": 1}])
    )


@pytest.mark.parametrize("keys", [["a", "b", "c"], [b"a", b"b"], ["a", b"b", "c"], [1, 2.5, None]])
def test_dicts_are_compared_by_their_items_for_any_type_of_key(keys):
    items = [(key, {"x": number, "y": 0}) for number, key in enumerate(keys)]
    swapped = dict(zip(reversed(keys), dict(items).values(), strict=True))

    assert compared(pack_answer(dict(items))) == compared(pack_answer(dict(reversed(items))))
    assert compared(pack_answer(dict(items))) != compared(pack_answer(swapped))


def test_different_results_are_told_apart():
    values = [None, 0, 1, "1", b"1", [1, 2], [2, 1], {"a": 1}, {"a": 2}, {(1, 2): 3}, object()]
    values += [{}, [], [["a", 1]]]
    errors = [KeyError(), ValueError(), ConflictError({"a": 1})]
    answers = [*map(pack_answer, values), *map(pack_refusal, errors)]

    assert len(set(map(compared, answers))) == len(answers)


@pytest.mark.parametrize("wrap", [lambda store: store, Sessions])
@pytest.mark.parametrize("extensions", [b"", _NO_SESSION])
def test_digests_do_not_depend_on_batch_boundaries(wrap, extensions):
    mix = [commands.write({"k": b"1"}), commands.add("k", -7), commands.write(expect={"k": 1}), b"junk"]
    rng = random.Random(1)
    logs = [
        Log(index, 1, LogType.COMMAND, rng.choices(mix, [9, 9, 1, 1])[0], extensions)
        for index in range(1, 301)
    ]

    def digests(size):
        runner = FsmRunner(ThreadRuntime(), "n1", wrap(Store()), NodeLog(InmemStore()), lambda: None, print)
        for start in range(0, len(logs), size):
            runner._apply(logs[start : start + size], None)
        return [runner.applied.outcomes.digest(log.index - 1, log.index) for log in logs]

    assert digests(1) == digests(5) == digests(300)
    assert len(set(digests(1))) == len(logs)


@pytest.mark.parametrize("wrap", [lambda fsm: fsm, Sessions])
def test_exception_in_a_batch_of_a_custom_fsm_changes_the_digest(wrap):
    class Batching(Recorder, BatchingFSM):
        def apply_batch(self, logs):
            return [KeyError() if log.data else None for log in logs]

    def digest(data):
        runner = FsmRunner(
            ThreadRuntime(), "n1", wrap(Batching()), NodeLog(InmemStore()), lambda: None, print
        )
        runner._apply([Log(1, 1), Log(2, 1, data=data)], None)
        return runner.applied.outcomes.digest(0, 2)

    assert digest(b"") != digest(b"fails")


def verdicts(*disputes, configuration=THREE):
    return [(d.members, d.agreed is not None) for d in assign_majorities(disputes, configuration)]


def test_nonvoters_do_not_make_a_majority():
    configuration = Configuration((*THREE.servers, Server("d", "d", Suffrage.NONVOTER)))
    dispute = Dispute(5, 5, {"a": 1, "b": 2, "d": 2})

    assert verdicts(dispute, configuration=configuration) == [(("a", "b", "d"), False)]


def test_member_that_diverged_earlier_does_not_outvote_another():
    first, second = Dispute(5, 5, {"a": 1, "b": 2, "c": 1}), Dispute(9, 9, {"a": 1, "b": 1, "c": 2})

    assert verdicts(second, first) == [(("b",), True), (("a", "b", "c"), False)]


def test_verdict_outlasts_the_digests_of_the_majority():
    assert verdicts(Dispute(5, 5, {"b": 2}, agreed=1)) == [(("b",), True)]


def test_dispute_ends_when_the_diverged_member_is_removed():
    assert verdicts(Dispute(5, 5, {"a": 1, "b": 1, "gone": 2}, agreed=1)) == []


@pytest.mark.parametrize(
    "request_",
    [b"\x01", b"\x02\x01\x00", b"\x01\x01\x02short", b"\x01\x01\x00[1]", b"\x01\x01\x00[[1,2,[],null,0]]"],
)
def test_request_in_an_unknown_or_broken_format_is_ignored(request_):
    with local_cluster(Recorder, 1) as [raft]:
        check = raft._node.context.outcome_check

        assert check.respond("n1", b"\x01\x01\x00")
        assert check.respond("n1", request_) == b""
