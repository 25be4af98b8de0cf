"""Recordings as version control, editors and accidents leave them."""

import json
import os
import random
import tracemalloc
import zlib
from base64 import b64encode
from hashlib import sha256

import pytest

from pyraft import ConfigError, Log
from pyraft.testing import check_release
from pyraft.testing.recordings import format
from tests.support.recordings import VOTES, Tally, record, refusal

pytestmark = pytest.mark.quick


@pytest.fixture
def path(tmp_path):
    return record(Tally, VOTES, tmp_path)[0]


def rewrite(path, edit):
    """Edit the rows of a file, and give it a matching checksum."""
    rows = [json.loads(line) for line in path.read_bytes().splitlines()[:-1]]
    edit(rows)
    lines = [json.dumps(row).encode() for row in rows]
    path.write_bytes(
        b"\n".join([*lines, json.dumps({"sha256": sha256(b"".join(lines)).hexdigest()}).encode()])
    )


def problem(path):
    message = refusal(Tally, VOTES, path.parent, ConfigError)
    assert path.name in message
    return message


@pytest.mark.parametrize(
    "save",
    [lambda text: text.replace(b"\n", b"\r\n"), lambda text: b"\xef\xbb\xbf" + text + b"\n", bytes.rstrip],
    ids=["crlf", "bom", "no final newline"],
)
def test_file_survives_an_editor_a_new_name_and_other_files(path, save):
    path.with_name("first release.jsonl").write_bytes(save(path.read_bytes()))
    path.rename(path.with_name("README.md"))
    path.with_name("._first release.jsonl").write_bytes(b"\0")

    check_release(Tally, VOTES, path.parent)


def test_file_in_another_encoding_names_the_cause(path):
    path.write_text(path.read_text(), encoding="utf-16")
    assert "not UTF-8 text" in problem(path)


def test_fields_of_a_later_release_are_ignored(path):
    rewrite(path, lambda rows: [row.update(added=[1]) for row in rows])
    check_release(Tally, VOTES, path.parent)


def test_results_that_another_release_hashed_in_its_own_way_are_not_compared(path):
    rewrite(path, lambda rows: rows[1].update(result="0" * len(rows[1]["result"])))
    assert "differs from the recording" in refusal(Tally, VOTES, path.parent)
    rewrite(path, lambda rows: rows[1].update(scheme=99))
    check_release(Tally, VOTES, path.parent)


def test_later_format_asks_for_an_upgrade(path):
    rewrite(path, lambda rows: rows[0].update(format="pyraft-recording-2"))
    assert "Upgrade pyraft" in problem(path)


def test_no_random_damage_passes(path):
    text, rng = path.read_bytes(), random.Random(0)
    lines = text.splitlines(keepends=True)
    damaged = [b"", text * 2, text + b"<<<<<<< HEAD\n", b"[" * 8000, b'{"a": 1}']
    damaged += [b"".join(lines[:n] + lines[n + 1 :]) for n in range(len(lines))]
    for at in rng.sample(range(len(text) - 1), 150):
        damaged += [text[:at], text[:at] + bytes([text[at] ^ 64]) + text[at + 1 :]]
    for each in damaged:
        path.write_bytes(each)
        assert "is not an intact recording" in problem(path)


def set_data(rows, data):
    rows[:] = [row for row in rows if "data" not in row]
    rows += [{"data": b64encode(data[at : at + 3000]).decode()} for at in range(0, len(data), 3000)]


@pytest.mark.parametrize(
    ("edit", "text"),
    [
        (lambda rows: rows[1].update(term="1"), "'term' is missing or invalid"),
        (lambda rows: rows[1].update(data_bytes=-1), "'data_bytes' is missing or invalid"),
        (lambda rows: rows[1].update(log_index=1 << 63), "'log_index' is missing or invalid"),
        (lambda rows: rows[1].update(snapshot_bytes=1 << 40), "too large"),
        (lambda rows: rows.extend([{**rows[1], "snapshot_bytes": 60 << 20}] * 18), "too large"),
        (lambda rows: rows.extend([rows[1]] * 8000), "too many steps"),
        (lambda rows: rows.__delitem__(slice(1, None)), "no steps"),
        (lambda rows: set_data(rows, b"not zlib"), "cannot be decompressed"),
        (lambda rows: set_data(rows, zlib.compress(b"a") + b"more"), "ends early"),
        (lambda rows: set_data(rows, b""), "ends early"),
        (lambda rows: set_data(rows, zlib.compress(b"ann=")), "block of a snapshot"),
        (lambda rows: set_data(rows, zlib.compress(bytes(20 << 20), 1)), "block of a snapshot"),
    ],
)
def test_invalid_contents_with_a_matching_checksum_get_a_clear_error(path, edit, text):
    rewrite(path, edit)
    assert text in problem(path)


@pytest.mark.parametrize(("size", "text"), [(60 << 20, "line 1 is too long"), (1 << 31, "exceeds")])
def test_large_file_is_rejected_in_little_memory(tmp_path, size, text):
    with (tmp_path / "large.jsonl").open("wb") as file:
        file.truncate(size)
    tracemalloc.start()
    try:
        with pytest.raises(ConfigError, match=text):
            check_release(Tally, VOTES, tmp_path)
        assert tracemalloc.get_traced_memory()[1] < 5 << 20
    finally:
        tracemalloc.stop()


def test_pipe_does_not_block(tmp_path):
    os.mkfifo(tmp_path / "pipe.jsonl")
    assert "not a regular file" in problem(tmp_path / "pipe.jsonl")


@pytest.mark.parametrize(
    ("limit", "text"),
    [
        ("_MAX_PAYLOAD_BYTES", "cannot record"),
        ("_MAX_TOTAL_BYTES", "cannot record"),
        ("_MAX_FILE_BYTES", "exceed"),
    ],
)
def test_recording_that_could_not_be_read_is_not_written(tmp_path, monkeypatch, limit, text):
    monkeypatch.setattr(format, limit, 10)
    assert text in refusal(Tally, VOTES, tmp_path, ConfigError)


def test_snapshots_that_grow_shrink_and_share_blocks_round_trip(path):
    template, rng, builder = format.read_recording(path), random.Random(0), format.Builder()
    snapshots = [b""]
    for _ in range(60):
        kept = snapshots[-1][: rng.choice([0, 4095, 4096, 4097, 9000, 1 << 20, 1 << 20])]
        snapshots.append(kept + rng.randbytes(rng.choice([0, 1, 4096, 20_000])))
    for snapshot in snapshots:
        builder.add(
            template.steps[0]._replace(extensions_bytes=1), Log(data=b"ann", extensions=b"x"), snapshot
        )
    format.write_recording(path, builder.finish(template.header))

    found = [
        (log.data, log.extensions, snapshot) for _, log, snapshot in format.read_recording(path).unpack()
    ]
    assert found == [(b"ann", b"x", snapshot) for snapshot in snapshots]
    assert path.stat().st_size < sum(map(len, snapshots))
