"""The example snapshot store, against moto's S3 server on the loopback interface."""

import importlib
import logging
import os
import subprocess
import sys
import threading
from contextlib import contextmanager
from io import BytesIO
from types import SimpleNamespace
from uuid import uuid4

import boto3
import pytest
from botocore.exceptions import ClientError, ConnectionClosedError
from moto.server import create_backend_app
from werkzeug.serving import make_server

from pyraft import Configuration, CorruptStoreError, Raft, RaftError, StorageError
from pyraft.testing import check_snapshot_store
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, Recorder, config
from tests.support.project import PROJECT, environment

pytestmark = pytest.mark.slow

BUCKET = "snapshots"
ISOLATED = {
    "AWS_ACCESS_KEY_ID": "dummy",
    "AWS_SECRET_ACCESS_KEY": "dummy",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "BOTO_CONFIG": os.devnull,
    "no_proxy": "*",
}
"""With these variables, boto3 ignores the user's settings and contacts no other address than its endpoint."""


@pytest.fixture(scope="module")
def s3():
    """Run the server, point boto3 to it, and return a client."""
    server = make_server("127.0.0.1", 0, create_backend_app("s3"), threaded=True)
    thread = threading.Thread(target=server.serve_forever)
    with pytest.MonkeyPatch.context() as patch:
        for name in [
            name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")
        ]:
            patch.delenv(name)
        for name, value in {**ISOLATED, "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.port}"}.items():
            patch.setenv(name, value)
        patch.setattr(boto3, "DEFAULT_SESSION", None)
        patch.setattr(logging.getLogger("werkzeug"), "disabled", True)
        patch.syspath_prepend(PROJECT / "examples")
        thread.start()
        try:
            client = boto3.client("s3")
            client.create_bucket(Bucket=BUCKET)
            yield client
        finally:
            server.shutdown()
            thread.join()


@pytest.fixture
def example(s3, monkeypatch):
    monkeypatch.setattr("botocore.retries.standard.ExponentialBackoff.delay_amount", lambda *_: 0)
    return importlib.import_module("s3_snapshot_store")


@pytest.fixture
def prefix():
    return uuid4().hex


@pytest.fixture
def store(example, prefix):
    return example.S3SnapshotStore(BUCKET, prefix)


@pytest.fixture
def keys(s3, prefix):
    return lambda: [
        each["Key"] for each in s3.list_objects_v2(Bucket=BUCKET, Prefix=prefix).get("Contents", [])
    ]


def begin(store, index, data=b"state"):
    sink = store.create(1, index, 1, Configuration(), 0, None)
    sink.write(data)
    sink.flush()
    return sink


def publish(store, index, data=b"state"):
    with begin(store, index, data) as sink:
        return sink.id


def read(store, id):
    with store.open(id)[1] as source:
        return source.read()


@contextmanager
def handling(store, event, handler):
    """Call ``handler`` at an event of the store's boto3 client."""
    store._s3.meta.events.register(event, handler)
    try:
        yield
    finally:
        store._s3.meta.events.unregister(event, handler)


def losing_responses(store, is_lost):
    """Let the server carry out each request, and break the connection afterward if ``is_lost()``."""

    def send(request, **_):
        response = store._s3._endpoint.http_session.send(request)
        if is_lost():
            raise ConnectionClosedError(endpoint_url=request.url)
        return response

    return handling(store, "before-send.s3", send)


@pytest.mark.nightly
def test_store_passes_the_conformance_check(example, prefix, tmp_path):
    check_snapshot_store(lambda path: example.S3SnapshotStore(BUCKET, f"{prefix}/{path.name}"), tmp_path)


def test_close_after_flush_sends_only_the_metadata_with_the_lineage(store):
    for index in (1, 2, 3):
        publish(store, index)
    sink, urls = begin(store, 4), []
    sink.lineage = b"\xff\0"

    with handling(store, "before-send.s3", lambda request, **_: urls.append(request.url)):
        sink.close()

    assert [url.partition("/meta/")[2] for url in urls] == [f"{sink.id}.json"]
    assert store.list()[0].lineage == b"\xff\0"


def test_old_canceled_and_crashed_snapshots_are_deleted(store, keys):
    begin(store, 1).cancel()
    assert keys() == []
    begin(store, 2)
    assert store.list() == ()

    ids = [publish(store, index) for index in range(3, 8)]
    assert [meta.id for meta in store.list()] == [ids[-1], ids[-2]]
    assert {key.split("/")[2].removesuffix(".json") for key in keys()} == set(ids[-3:])

    for id in ids:
        store.remove(id)
    assert keys() == []


@pytest.fixture
def let_hours_pass(example, monkeypatch):
    def advance(hours):
        now = example.time.time_ns() + hours * 3600 * 10**9
        monkeypatch.setattr(example, "time", SimpleNamespace(time_ns=lambda: now))

    return advance


def test_a_crashed_upload_is_deleted_after_a_day_although_no_snapshot_stays(
    example, prefix, store, keys, let_hours_pass
):
    begin(example.S3SnapshotStore(BUCKET, prefix), 1)
    for hours, expected in (23, 1), (2, 0):
        let_hours_pass(hours)
        store.remove(publish(store, 2))  # A member with an OnDiskFSM does this for a backup.
        assert len(keys()) == expected


def test_an_upload_survives_a_jump_of_the_clock(store, let_hours_pass):
    slow = begin(store, 1, b"slow")
    let_hours_pass(48)
    begin(store, 2).cancel()
    slow.close()

    assert read(store, slow.id) == b"slow"


def test_an_old_snapshot_survives_a_listing_that_omits_it(store, let_hours_pass):
    def omit_records(params, **_):
        params["Prefix"] = params["Prefix"].replace("/meta/", "/nothing/")

    id = publish(store, 1)
    let_hours_pass(48)
    with handling(store, "provide-client-params.s3.ListObjectsV2", omit_records):
        assert store.list() == ()
        begin(store, 2).cancel()

    assert read(store, id) == b"state"


def test_a_snapshot_can_be_withdrawn_while_listings_fail(store):
    def fail(request, **_):
        raise ConnectionClosedError(endpoint_url=request.url)

    id = publish(store, 1)
    with handling(store, "before-send.s3.ListObjectsV2", fail), pytest.raises(ConnectionClosedError):
        store.remove(id)

    with pytest.raises(RaftError, match="has no object"):
        store.open(id)


def test_an_upload_survives_the_start_of_other_snapshots(store):
    publish(store, 1)
    slow = begin(store, 2, b"slow")
    publish(store, 3)
    begin(store, 4).cancel()
    slow.close()

    assert [read(store, meta.id) for meta in store.list()] == [b"state", b"slow"]


def test_a_member_leaves_a_longer_prefix_alone(example, prefix):
    n1, n10 = (example.S3SnapshotStore(BUCKET, f"{prefix}/{id}") for id in ("n1", "n10"))
    id = publish(n10, 1)
    assert n1.list() == ()

    for index in (2, 3, 4):
        publish(n1, index)
    assert read(n10, id) == b"state"


def test_a_listing_skips_a_snapshot_that_is_removed_meanwhile(store):
    older, newer = publish(store, 1), publish(store, 2)
    with handling(store, "before-send.s3.GetObject", lambda **_: store.remove(newer)):
        assert [meta.id for meta in store.list()] == [older]


def test_a_listing_of_several_pages_is_read_to_its_end(example, store, keys, monkeypatch):
    monkeypatch.setattr(example, "PART_BYTES", 1)
    with handling(
        store, "provide-client-params.s3.ListObjectsV2", lambda params, **_: params.update(MaxKeys=2)
    ):
        ids = [publish(store, index, b"abc") for index in (1, 2, 3)]
        assert read(store, store.list()[0].id) == b"abc"
        assert store.list()[0].id == ids[-1]
        for id in ids:
            store.remove(id)
    assert keys() == []


def test_requests_are_repeated_although_their_first_attempt_succeeded(store):
    attempts = []
    with losing_responses(store, lambda: attempts.append(None) or len(attempts) % 2):
        ids = [publish(store, index, b"state %d" % index) for index in (1, 2, 3, 4)]
        assert [(meta.id, read(store, meta.id)) for meta in store.list()] == [
            (ids[3], b"state 4"),
            (ids[2], b"state 3"),
        ]


def test_cancel_keeps_the_data_of_a_snapshot_that_a_failed_close_has_published(store):
    sink = begin(store, 1)
    with losing_responses(store, lambda: True), pytest.raises(ConnectionClosedError):
        sink.close()
    sink.cancel()

    assert [read(store, meta.id) for meta in store.list()] == [b"state"]
    with pytest.raises(RaftError, match="in doubt"):
        sink.close()


def test_changed_data_is_corrupt_and_a_missing_bucket_is_not_empty(example, store, prefix):
    id = publish(store, 1)
    store.put(f"data/{id}/0", b"stale")
    with pytest.raises(CorruptStoreError):
        store.open(id)
    with pytest.raises(ClientError, match="NoSuchBucket"):
        example.S3SnapshotStore("missing", prefix).list()


@pytest.mark.nightly
def test_memory_does_not_grow_with_the_snapshot(s3, prefix):
    # In this process, the server's memory would count too.
    program = f"""
import tracemalloc
import s3_snapshot_store as example
from pyraft import Configuration

example.PART_BYTES = 256 * 1024
store = example.S3SnapshotStore("{BUCKET}", "{prefix}")
for state in (b"", bytes(32 * example.PART_BYTES)):  # The first round fills the caches of boto3.
    if state:
        tracemalloc.start()
    with store.create(1, 1, 1, Configuration(), 0, None) as sink:
        sink.write(state)
    store.open(sink.id)[1].close()
print(tracemalloc.get_traced_memory()[1] / example.PART_BYTES)
"""
    output = subprocess.check_output(
        [sys.executable, "-c", program], cwd=PROJECT / "examples", env=environment()
    )
    assert 1 < float(output) < 16


def test_a_member_restores_a_backup_and_outlasts_failed_downloads_at_its_start(store, tmp_path):
    def member():
        parts = {"transport": InmemTransport(InmemNetwork(), "n1"), "snapshot_store": store}
        settings = config(SINGLE_SERVER_TIMEOUT)
        return Raft.open(tmp_path, id="n1", fsm=Recorder(), bootstrap={"n1": "n1"}, config=settings, **parts)

    def break_downloads(request, **_):
        if "/data/" in request.url:
            raise ConnectionClosedError(endpoint_url=request.url)

    with member() as raft:
        raft.apply(b"kept", WAIT_TIMEOUT, forward=True).result()
        raft.backup(backup := BytesIO()).result()
        raft.apply(b"discarded", WAIT_TIMEOUT, forward=True).result()
        raft.restore(BytesIO(backup.getvalue())).result()

    with handling(store, "before-send.s3.GetObject", break_downloads), pytest.raises(StorageError) as failed:
        member().start()
    assert not isinstance(failed.value, CorruptStoreError), "the error asks the operator to empty the member"

    with member() as raft:
        assert raft.read(lambda fsm: list(fsm.applied), WAIT_TIMEOUT).result() == [b"kept"]


def test_objects_of_the_application_are_neither_read_nor_deleted(example, s3, prefix):
    old = "-".join(["0" * 20] * 3) + "-0123abcd"  # It looks like the ID of an abandoned upload.
    names = ["data/photos/1", "data/0", "meta/0.json", "meta/zones.json", f"data/{old}/notes", f"meta/{old}"]
    for name in names:
        s3.put_object(Bucket=BUCKET, Key=f"{prefix}/{name}", Body=b"the application's")
    store = example.S3SnapshotStore(BUCKET, prefix)
    for index in range(1, 5):
        with store.create(1, index, 1, Configuration(), 0, None) as sink:
            sink.write(b"state")
    for id in "photos", "zones", old:
        store.remove(id)
    assert [meta.index for meta in store.list()] == [4, 3]
    for name in names:
        assert s3.get_object(Bucket=BUCKET, Key=f"{prefix}/{name}")["Body"].read() == b"the application's"
