"""Record clusters that were founded from a backup: ``PYTHONPATH=RELEASE python make_class_data.py ARCHIVE``.

The states have the containers of cluster version 9, and cached properties. Of the three rounds of writes, the first is
in the backup, the second in a snapshot, and the third only in the log. The archives depend on the classes in this
file, which stand for a released application: do not adapt them to later code.
"""

import json
import os
import re
import subprocess
import sys
import tarfile
from collections import Counter, OrderedDict, defaultdict, deque
from contextlib import ExitStack
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property
from ipaddress import IPv4Address, IPv6Network
from itertools import product
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory

from pyraft import Config, Raft, Replicated, command, query
from pyraft.server import Server
from pyraft.store import SqliteFSM, encode_call
from pyraft.transport import InmemNetwork, InmemTransport

ROUNDS = ("in-backup", "in-snapshot", "in-log")
MEMBERS = {id: f"{id}:1" for id in ("n1", "n2", "n3")}
TIMEOUT = 60.0


@dataclass(frozen=True)
class Cart:
    prices: list

    @cached_property
    def quote(self) -> int:
        return sum(self.prices)


class Containers(Replicated, types=[Cart]):
    """Each cart's quote is outdated, so only the stored value can bring it back."""

    def __init__(self) -> None:
        self.letters = Counter()
        self.order = OrderedDict()
        self.groups = defaultdict(list)
        self.latest = deque(maxlen=2)
        self.values = []

    @command
    def add(self, name: str, letters: Counter) -> Counter:
        self.letters.update(letters)
        self.order[name] = cart = Cart([len(name)])
        self.order.move_to_end(name, last=False)
        cart.prices.append(cart.quote)
        self.groups[len(name) % 2].append(frozendict(name=name, share=Fraction(len(name), 7)))
        self.latest.append(name)
        self.values += [PurePosixPath("/srv", name), re.compile(name, re.IGNORECASE)]
        self.values += [IPv4Address("192.0.2.1"), IPv6Network("2001:db8::/32")]
        return Counter(name)

    @query
    def describe(self) -> str:
        carts = {name: vars(cart) for name, cart in self.order.items()}
        letters = sorted(self.letters.items()), type(self.letters), type(self.order)
        return repr([letters, carts, self.groups, self.latest, self.values])


class Carts(Replicated, types=[Cart]):
    """Each cart's quote is current, and there is no other new type. A snapshot of 0.14 marks such a value."""

    def __init__(self) -> None:
        self.carts = {}

    @command
    def add(self, name: str, letters: Counter) -> int:
        self.carts[name] = Cart([*letters.values()])
        return self.carts[name].quote

    @query
    def describe(self) -> str:
        return repr({name: vars(cart) for name, cart in self.carts.items()})


class Letters(SqliteFSM):
    schema = "CREATE TABLE letters (position INTEGER PRIMARY KEY, name TEXT, commonest TEXT)"

    @command
    def add(self, name: str, letters: Counter) -> Counter:
        self.db.execute("INSERT INTO letters VALUES (NULL, ?, ?)", [name, letters.most_common(1)[0][0]])
        return letters

    @query
    def describe(self) -> str:
        return repr(self.reader().execute("SELECT * FROM letters ORDER BY position").fetchall())


CLASSES = {"containers": Containers, "carts": Carts, "sqlite": Letters}
KINDS = [f"{name}-{host}" for name, host in product(CLASSES, ("open", "server"))]


class Cluster(ExitStack):
    """Three members in this process. ``kind`` names their class, and whether ``Raft.open`` or ``Server`` runs it."""

    def __init__(self, kind: str, folder: Path, allow_new_cluster: bool = False) -> None:
        super().__init__()
        name, _, host = kind.partition("-")
        self.cls, self.fsms, self.rafts, self.servers, network = CLASSES[name], [], [], [], InmemNetwork()
        timers = dict.fromkeys(["heartbeat_timeout", "election_timeout", "leader_lease_timeout"], 1.0)
        config = Config(trailing_logs=2, allow_new_cluster=allow_new_cluster, **timers)
        for id, address in MEMBERS.items():
            self.fsms.append(self.cls())
            options = {"id": id, "fsm": self.fsms[-1], "bootstrap": MEMBERS, "config": config}
            options["transport"] = InmemTransport(network, address)
            if host == "server":
                self.servers.append(self.enter_context(Server(folder / id, clients="127.0.0.1:0", **options)))
                self.rafts.append(self.servers[-1].raft)
            else:
                self.rafts.append(self.enter_context(Raft.open(folder / id, **options)))

    def add(self, name: str) -> object:
        """Run the command and return its result. Under ``Server``, it runs only once for each name."""
        if self.servers:
            client = self.servers[0].client(timeout=TIMEOUT, ttl=3600)
            return client.call_once(
                "ann", f"the-key-of-round-{name}", self.cls.add, name, Counter(name)
            ).result()
        return (
            self.rafts[0]
            .apply(encode_call(self.cls.add, name, Counter(name)), TIMEOUT, forward=True)
            .result()
        )

    def states(self) -> list[str]:
        pairs = zip(self.rafts, self.fsms, strict=True)
        return [raft.read(lambda fsm=fsm: fsm.describe(), TIMEOUT).result() for raft, fsm in pairs]


def write(root: Path) -> None:
    with TemporaryDirectory() as lost, Cluster(root.name, Path(lost), allow_new_cluster=True) as cluster:
        results = [repr(cluster.add(ROUNDS[0]))]
        released = {"backup": cluster.states()[0], "results": results}
        cluster.rafts[0].backup(root / "backup").result(TIMEOUT)

    cluster = Cluster(root.name, root)
    cluster.rafts[0].found(root / "backup").result(TIMEOUT)
    results.append(repr(cluster.add(ROUNDS[1])))
    cluster.states()
    for raft in cluster.rafts:
        raft.snapshot().result(TIMEOUT)
    results.append(repr(cluster.add(ROUNDS[2])))
    (released["directory"],) = set(cluster.states())
    assert cluster.rafts[0].verify_state(TIMEOUT).result().outcome == "equal"
    released["cluster_version"] = cluster.servers[0].fsm.cluster_version if cluster.servers else None
    (root / "released.json").write_text(json.dumps(released))
    os._exit(0)


if __name__ == "__main__" and sys.argv[1] == "write":
    write(Path(sys.argv[2]))
elif __name__ == "__main__":
    from make_data import nobodys

    with TemporaryDirectory() as folder, tarfile.open(sys.argv[1], "w:xz") as tar:
        for kind in KINDS:
            Path(folder, kind).mkdir()
            subprocess.run([sys.executable, __file__, "write", Path(folder, kind)], check=True)
            tar.add(Path(folder, kind), arcname=kind, filter=nobodys)
