"""The data of 0.14's tutorial service, which has its own formats of commands and snapshots, opens intact."""

import json
import shutil
import tarfile

import pytest

from pyraft import Raft, RetryCache, VersionedFSM
from pyraft.transport import InmemNetwork, InmemTransport
from tests.released.make_reservations import FIRST_DATA
from tests.support.clusters import SINGLE_SERVER_TIMEOUT, WAIT_TIMEOUT, config

pytestmark = pytest.mark.quick

HEADER = b"seats 2\n"


class Seats(VersionedFSM):
    """The part of that service's class which its data needs."""

    def __init__(self):
        self.seats, self.retries = {}, RetryCache()

    def hold(self, now, seat, owner, seconds):
        if seat in self.seats:
            return 409, {"error": "the seat is taken"}
        self.seats[seat] = {"state": "held", "owner": owner, "until": now + seconds}
        return 200, self.seats[seat]

    def buy(self, now, seat, owner):
        self.seats[seat] = {"state": "sold", "owner": owner}
        return 200, self.seats[seat]

    def apply(self, log):
        key, now, command, arguments = json.loads(log.data)
        name = command.removeprefix("v2/")
        return self.retries.once(key, [name, arguments], lambda: getattr(self, name)(now, *arguments))

    def snapshot(self):
        return HEADER + self.retries.snapshot() + json.dumps([*self.seats.items()]).encode()

    def restore(self, source):
        assert source.read(len(HEADER)) == HEADER
        self.retries.restore(source)
        self.seats = dict(json.load(source))


def command(key, path):
    seat, name, owner = path.removeprefix("/seats/").replace("?owner=", "/").split("/")
    return json.dumps([key, 0, f"v2/{name}", [seat, owner, 60] if name == "hold" else [seat, owner]]).encode()


@pytest.mark.parametrize(
    ("source", "sold"), [("directory", ["in-snapshot", "in-log"]), ("backup", ["in-snapshot"])]
)
def test_its_data_has_every_sale_and_retry_key(tmp_path, source, sold):
    with tarfile.open(FIRST_DATA) as tar:
        tar.extractall(tmp_path)  # noqa: S202  (our own)
    requests = json.loads((tmp_path / "released.json").read_text())[source]
    if source == "backup":
        shutil.rmtree(tmp_path / "data")
    options = {"transport": InmemTransport(InmemNetwork(), "n1:1"), "bootstrap": {"n1": "n1:1"}}
    options["config"] = config(SINGLE_SERVER_TIMEOUT)

    with Raft.open(tmp_path / "data/n1", id="n1", fsm=Seats(), **options) as raft:
        raft.wait_for_leader(WAIT_TIMEOUT)
        if source == "backup":
            raft.restore(tmp_path / "backup").result(WAIT_TIMEOUT)

        seats = raft.read(lambda fsm: fsm.seats, WAIT_TIMEOUT).result()
        assert seats == {seat: {"state": "sold", "owner": "ann"} for seat in sold}
        for key, (path, response) in requests.items():
            assert raft.apply(command(key, path)).result(WAIT_TIMEOUT) == response
        assert raft.status().changed_replay is None
