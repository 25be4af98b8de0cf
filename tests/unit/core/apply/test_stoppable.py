"""``restore`` receives an untouched stream, however the store opens it and the state machine reads it."""

import gzip
import io
import os
from itertools import count

import pytest

from pyraft.core.apply.stoppable import stoppable
from pyraft.snapshots import FileSnapshotStore, InmemSnapshotStore
from tests.support.clusters import WAIT_TIMEOUT, Cluster, Recorder, config


def as_file(data, path):
    path.write_bytes(data)
    return path.open("rb")


def after_a_header(data, path):
    file = as_file(b"header" + data, path)
    file.raw.read(6)
    return file


def as_pipe(data, path):
    reader, writer = os.pipe()
    os.write(writer, data)
    os.close(writer)
    return open(reader, "rb")


def as_compressed(data, path):
    path.write_bytes(gzip.compress(data))
    return gzip.open(path)


def through_raw(source):
    return source.raw.readall()


def through_descriptor(source):
    return os.read(source.fileno(), 10_000)


def decompressed_elsewhere(source):
    return gzip.decompress(through_descriptor(source))


def cluster_with(open_stream, fsm, directory):
    paths = (directory / str(number) for number in count())

    class Custom(InmemSnapshotStore):
        def open(self, id):
            meta, source = super().open(id)
            return meta, open_stream(source.read(), next(paths))

    store = Custom if open_stream else lambda: FileSnapshotStore(next(paths))
    return Cluster(["n1"], settings=config(trailing_logs=0), fsm=fsm, make_snapshots=store).start()


@pytest.mark.parametrize(
    ("open_stream", "read"),
    [
        (None, through_raw),
        (as_compressed, decompressed_elsewhere),
        *(
            (kind, read)
            for kind in (as_file, after_a_header, as_pipe)
            for read in (through_raw, through_descriptor)
        ),
    ],
)
def test_state_is_whole_at_startup_and_from_the_leader(open_stream, read, tmp_path):
    class Reader(Recorder):
        def restore(self, source):
            self.applied = read(source).split(b"\n")

    with cluster_with(open_stream, Reader, tmp_path) as cluster:
        cluster.write(3)
        cluster.leader().raft.snapshot().result(WAIT_TIMEOUT)
        cluster.stop("n1")
        cluster.start().leader().raft.add_nonvoter("n2", cluster.join("n2").address).result(WAIT_TIMEOUT)
        cluster.check_nothing_lost()


@pytest.mark.parametrize("open_stream", [None, as_file, after_a_header])
def test_sessions_are_found_in_a_file(open_stream, tmp_path, monkeypatch):
    monkeypatch.setattr("pyraft._fsm.sessions.unserved_sessions", {})
    with cluster_with(open_stream, Recorder, tmp_path) as cluster:
        raft = cluster.leader().raft
        raft.apply(b"pyraft-sessions-1\n\0\0\0\0").result(WAIT_TIMEOUT)
        raft.snapshot().result(WAIT_TIMEOUT)
        cluster.stop("n1")
        with pytest.raises(Exception, match="without client sessions"):
            cluster.start()


@pytest.mark.parametrize("method", ["read", "readline"])
@pytest.mark.parametrize("call", [((), {}), ((None,), {}), ((-1,), {}), ((), {"amt": 3})])
def test_arguments_reach_the_stream_unchanged(method, call):
    class Echo(io.BytesIO):
        def read(self, *arguments, **keywords):
            return arguments, keywords

        readline = read

    source = stoppable(Echo(), lambda: False)
    assert getattr(source, method)(*call[0], **call[1]) == call
