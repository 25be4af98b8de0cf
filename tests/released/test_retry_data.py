"""The keys of ``call_once`` that a release has stored still stop a repetition. make_retry_data.py wrote them."""

import shutil
import tarfile
from pathlib import Path

import pytest

from pyraft import KeyReusedError
from tests.released.make_retry_data import KEYS, KINDS, member
from tests.support.clusters import WAIT_TIMEOUT
from tests.support.ports import free_addresses


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "archive", sorted(Path(__file__).parent.glob("data/retries/*")), ids=lambda path: path.name
)
def test_a_stored_key_gives_its_first_result_and_refuses_another_request(archive, kind, source, tmp_path):
    with tarfile.open(archive) as tar:
        tar.extractall(tmp_path)  # noqa: S202  (our own)
    root, add = tmp_path / kind, KINDS[kind].add
    if source == "backup":
        shutil.rmtree(root / "n1")

    with member(root, *free_addresses(1)) as server:
        server.raft.wait_for_leader(WAIT_TIMEOUT)
        if source == "backup":
            server.raft.restore(root / "backup").result(WAIT_TIMEOUT)
        client = server.client(timeout=WAIT_TIMEOUT)

        assert client.call_once("ann", KEYS[0], add, 5).result() == 5
        assert client.call_once("ann", KEYS[1], add, 7).result() == 12
        assert isinstance(client.call_once("ann", KEYS[0], add, 6).exception(), KeyReusedError)
        assert client.call(add, 0).result() == 12
