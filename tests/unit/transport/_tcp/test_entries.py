"""Tests that the fast path for batches of similar entries matches plain msgpack encoding and decoding."""

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyraft import Log, LogType
from pyraft.errors import RaftError, TransportError
from pyraft.messages import AppendEntriesRequest, RpcHeader
from pyraft.transport._tcp import codec as tcp_codec
from pyraft.transport._tcp import reader as tcp_reader
from pyraft.transport._tcp import requests as tcp_requests
from pyraft.transport._tcp import values as tcp_values
from pyraft.transport._tcp.entries import array_header, raw_header, unpack_commands

INDEXES = st.one_of(
    st.sampled_from(
        [0, 1, 127, 128, 0xFF, 0x100, 0xFFFF, 0x10000, 0xFFFFFFFE, 0xFFFFFFFF, 1 << 32, (1 << 64) - 1]
    ),
    st.integers(0, (1 << 64) - 1),
)
NUMBERS = st.sampled_from([0, 1, 127, 128, 300, 1 << 16, 1 << 40, (1 << 64) - 1])
INSTANTS = st.sampled_from([0, 1, 1_700_000_000_123_456_789, 1_700_000_000_123_456_790])
DATA = st.sampled_from([b"", b"x", b"y" * 31, b"z" * 32, b"w" * 255, b"v" * 256, b"u" * 70_000])
ENTRIES = st.builds(
    Log,
    index=INDEXES,
    term=NUMBERS,
    type=st.sampled_from([LogType.COMMAND, LogType.COMMAND, LogType.COMMAND, *LogType]),
    data=DATA,
    extensions=st.sampled_from([b"", b"", b"more", b"else", b"e" * 32, b"f" * 70_000]),
    appended_at=INSTANTS,
)


def packed_by_msgpack(request):
    header = request.header
    entries = [
        {
            "AppendedAt": tcp_values.encode_time(log.appended_at),
            "Data": log.data or None,
            "Extensions": log.extensions or None,
            "Index": log.index,
            "Term": log.term,
            "Type": int(log.type),
        }
        for log in request.entries
    ]
    fields = {
        "Addr": header.addr or None,
        "Entries": None if request.is_heartbeat else entries,
        "ID": header.id or None,
        "Leader": header.addr or None,
        "LeaderCommitIndex": request.leader_commit_index,
        "PrevLogEntry": request.prev_log_entry,
        "PrevLogTerm": request.prev_log_term,
        "ProtocolVersion": header.protocol_version,
        "Term": request.term,
    }
    return b"\x00" + msgpack.packb(fields, use_bin_type=False)


@given(st.lists(ENTRIES, max_size=20), NUMBERS, st.sampled_from(["", "n1", "i" * 200]))
def test_batch_encoding_matches_msgpack(entries, number, name):
    request = AppendEntriesRequest(RpcHeader(name, name), number, number, number, entries, number)

    assert tcp_codec.encode_request(request) == packed_by_msgpack(request)


def test_encoding_of_consecutive_commands_matches_msgpack():
    entries = [
        Log(first + number, 3, data=b"command" * (1 + number // 7), appended_at=number // 5)
        for first in FIRSTS
        for number in range(1_000)
    ]
    request = AppendEntriesRequest(RpcHeader("n1", "127.0.0.1:1"), 3, 65_529, 3, entries, 65_529)

    assert tcp_codec.encode_request(request) == packed_by_msgpack(request)


def test_headers_match_msgpack():
    packer = msgpack.Packer(use_bin_type=False)
    for length in (0, 1, 15, 16, 31, 32, 255, 256, 65_535, 65_536, 1 << 20):
        assert raw_header(length) + bytes(length) == packer.pack(bytes(length))
        assert array_header(length) == packer.pack_array_header(length)


FIRSTS = (250, 65_530, 1 << 20, (1 << 32) - 6)
"""First indexes of runs whose indexes take 8 and 16 bits, 16 and 32 bits, 32 bits, and 32 and 64 bits."""


EXTENSIONS = ([b""], [b"same"], [b"one", b"one", b"one", b"two", b"", b"long" * 8])


def run_of(lengths, first=1 << 20, term=3, batch=5, extensions=(b"",)):
    """Return commands as a leader creates them, with one timestamp per batch."""
    return [
        Log(
            first + number,
            term,
            data=bytes([number & 0xFF]) * length,
            extensions=extensions[number % len(extensions)],
            appended_at=10**18 + number // batch,
        )
        for number, length in enumerate(lengths)
    ]


def append(entries):
    return AppendEntriesRequest(RpcHeader("n1", "127.0.0.1:1"), 9, 7, 2, entries, 6)


def reader_of(data, step):
    pieces = [data[at : at + step] for at in range(0, len(data), step)][::-1]
    return tcp_reader.MessageReader(lambda _: pieces.pop() if pieces else b"")


def decode_all(data, step):
    """Return everything that a server decodes from ``data``, up to the first fatal error."""
    reader = reader_of(data, step)
    decoded = []
    try:
        while reader.start_message():
            call, fields = tcp_codec.read_request(reader)
            decoded.append((call.name, reader.message_bytes))
            try:
                request = call.decode_request(fields)
            except RaftError as error:
                decoded.append(type(error))
            else:
                encoded = [log.encoded for log in getattr(request, "entries", ())]
                decoded.append((request, encoded))
    except RaftError as error:
        decoded.append(type(error))
    return decoded


RUNS = st.one_of(
    st.lists(ENTRIES, max_size=20),
    st.builds(
        run_of,
        st.lists(st.sampled_from([0, 1, 31, 32, 70_000]), max_size=40),
        st.sampled_from(FIRSTS),
        batch=st.integers(1, 9),
        extensions=st.sampled_from(EXTENSIONS),
    ),
    st.builds(
        lambda *parts: [log for part in parts for log in part],
        *[st.builds(run_of, st.lists(st.just(16), max_size=20), term=NUMBERS)] * 3,
    ),
)
STEPS = st.sampled_from([1, 7, 100, 4096, 1 << 20])


@given(RUNS, STEPS)
def test_batch_encoded_by_msgpack_is_decoded(entries, step):
    data = packed_by_msgpack(append(entries))
    step = max(step, len(data) // 5000)

    decoded = decode_all(data * 2, step)

    encoded = [log.encoded for log in entries]
    assert decoded == [("AppendEntries", len(data)), (append(entries), encoded)] * 2


@pytest.mark.parametrize("first", [256, 65_000, 1 << 20, 1 << 50])
@pytest.mark.parametrize("extensions", EXTENSIONS)
def test_most_commands_in_batch_use_fast_path(first, extensions, monkeypatch):
    """Otherwise the other tests in this file would not exercise the fast path."""
    entries = run_of([16] * 3000, first, extensions=extensions)
    fast_path_entries = []

    def counted(*arguments):
        logs, used = unpack_commands(*arguments)
        fast_path_entries.extend(logs)
        return logs, used

    monkeypatch.setattr(tcp_reader, "unpack_commands", counted)
    data = packed_by_msgpack(append(entries))

    assert tcp_codec.encode_request(append(entries)) == data
    assert decode_all(data, 64 * 1024)[1] == (append(entries), [log.encoded for log in entries])
    assert len(fast_path_entries) > 2980


@pytest.mark.parametrize(
    ("lengths", "first", "extensions"),
    [
        ([5] * 8, 1 << 20, [b""]),
        ([16, 17, 40, 300] * 2, 1 << 20, [b""]),
        ([5] * 8, 65_532, [b""]),
        ([5] * 6, 1 << 20, EXTENSIONS[2]),
    ],
)
@pytest.mark.nightly
def test_fast_and_slow_paths_agree_on_corrupt_input(lengths, first, extensions, monkeypatch):
    """Corrupt each byte of a batch in turn, and also decode the next message on the connection."""
    monkeypatch.setattr(tcp_reader, "_SMALL_REQUEST_BYTES", 0)  # A small request bypasses the fast path.
    data = tcp_codec.encode_request(append(run_of(lengths, first, extensions=extensions)))
    damaged = []
    for at in range(len(data)):
        for change in (1, 0x10, 0x60, 0x80):
            damaged.append(data[:at] + bytes((data[at] ^ change,)) + data[at + 1 :] + data)
    short = [decode_all(each, 1 << 20) for each in damaged]
    monkeypatch.setattr(tcp_reader, "unpack_commands", lambda *_: ([], 0))

    assert [decode_all(each, 1 << 20) for each in damaged] == short


def test_negative_term_is_rejected():
    data = tcp_codec.encode_request(append(run_of([16] * 9))).replace(b"\xa4Term\x03", b"\xa4Term\xff")

    assert decode_all(data, 1 << 20) == [("AppendEntries", len(data)), TransportError]


def in_one_block(entries):
    return b"".join(tcp_values.pack(tcp_requests._log_map(log)) for log in entries)


def commands_in(block, at_most=99):
    return unpack_commands(block, at_most, 3, tcp_values.decode_time_bytes, tcp_values.pack)


@pytest.mark.parametrize(("length", "first"), [(16, 1 << 20), (300, 1000), (70_000, 1 << 20)])
@pytest.mark.parametrize("extensions", [[b""], [b"one", b"two"]])
def test_incomplete_entries_are_left_unread(length, first, extensions):
    entries = run_of([length] * 4, first, extensions=extensions)
    block = in_one_block(entries)
    whole = len(block) // 4

    for end in [*range(0, len(block), 1 + length // 64), *range(whole, whole + 50), len(block)]:
        assert commands_in(block[:end]) == (entries[: end // whole], end // whole * whole)


def test_fast_path_stops_at_entry_count():
    block = in_one_block(run_of([16] * 9))

    for at_most in range(1, 9):
        logs, used = commands_in(block, at_most)
        assert (len(logs), used) == (at_most, len(block) // 9 * at_most)
