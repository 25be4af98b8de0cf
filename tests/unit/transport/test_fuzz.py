"""A short fuzzing run and memory limit tests. For a longer run, use ``python -m tests.unit.transport.fuzz``."""

import gc
import tracemalloc

import pytest

from pyraft.configuration import decode_configuration, decode_peers
from pyraft.errors import CorruptStoreError, RaftError, TransportError
from pyraft.messages import TimeoutNowRequest
from pyraft.transport._grpc import codec as grpc_codec
from pyraft.transport._tcp import values as tcp_values
from tests.unit.transport import fuzz

MEBI = 1024 * 1024


@pytest.mark.parametrize("name", ["protobuf", "msgpack"])
def test_fuzzed_inputs_raise_only_raft_errors(name, monkeypatch):
    monkeypatch.setattr(fuzz, "HANG_SECONDS", 0)  # pytest has its own timeout

    outcomes = fuzz.run(fuzz.targets()[name], seed=1, first=0, inputs=6000)

    assert sum(outcomes.values()) == 6000
    assert outcomes["read"] > 500, "some inputs must decode successfully"


def target_for(decode_input):
    return fuzz.Target({"it": decode_input}, {"it": b"good"}, fuzz.protobuf_value)


def leak(data):
    return bytes(MEBI)


@pytest.mark.parametrize(
    ("decode_input", "message"),
    [
        (lambda data: {}[data], "input 0, it: KeyError"),
        (lambda data: data.decode(), "UnicodeDecodeError"),
        (leak, "bytes of memory for"),
        (lambda data: fuzz._again(len, lambda n: b"x" * (n + 1), data), "AssertionError"),
    ],
)
def test_fuzzer_detects_faulty_decoder(decode_input, message):
    with pytest.raises(fuzz.Broken, match=message):
        fuzz.run(target_for(decode_input), seed=0, first=0, inputs=200)


def test_input_is_reproducible_from_its_number():
    target = fuzz.targets()["msgpack"]

    assert target.make(3, 77) == target.make(3, 77) != target.make(4, 77)


def peak_of(decode, data):
    """Return the peak and retained Python memory of a failing ``decode(data)``."""
    gc.collect()
    tracemalloc.start()
    try:
        with pytest.raises(RaftError):
            decode(data)
        gc.collect()
        kept, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return peak, kept


def test_too_many_empty_entries_are_rejected_before_allocation():
    data = b"\x32\x00" * (MEBI // 2)
    decode = grpc_codec.METHODS[fuzz.AppendEntriesRequest].decode_request

    with pytest.raises(TransportError, match="524288 entries in 1048576 bytes"):
        decode(data)
    assert peak_of(decode, data)[0] < MEBI


def test_huge_configuration_is_rejected_before_allocation():
    data = b"\xdd" + (2 * MEBI).to_bytes(4, "big") + b"\x90" * (2 * MEBI)

    for decode in (decode_configuration, decode_peers):
        with pytest.raises(CorruptStoreError, match="exceeds the limit"):
            decode(data)
        assert peak_of(decode, data)[0] < MEBI


def test_long_sender_ids_are_rejected_and_not_cached():
    def on_grpc(id_):
        header = b"\x12" + fuzz._varint(len(id_)) + id_
        return grpc_codec.METHODS[TimeoutNowRequest].decode_request(
            b"\x0a" + fuzz._varint(len(header)) + header
        )

    def on_tcp(id_):
        return tcp_values.get_header({b"ID": id_})

    for decode in (on_grpc, on_tcp):
        assert decode(b"x" * 4096)
        kept = [peak_of(decode, b"%d" % i + b"x" * (MEBI // 4))[1] for i in range(3)]
        assert (
            min(kept) < MEBI // 16
            # A leak would show in every run. Use the minimum, because threads of earlier tests may allocate too.
        )
