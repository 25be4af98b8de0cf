"""Plain state machines in the styles of hashicorp/raft's users, each with a harmless release.

A test loads two copies of this file, which differ in ``NEW``. The release may change results and the layout in memory,
but what ``view`` shows stays the same. Every command is the JSON array ``[name, amount]``.
"""

import heapq
import json
import pickle
import sqlite3
import struct
import time
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from dataclasses import dataclass, replace
from decimal import Decimal
from ipaddress import IPv4Address
from threading import Lock

from pyraft import FSM, BatchingFSM, ConfigurationStore

NEW = False


class Machine(FSM):
    """Keeps the replicated state in ``data``. Other attributes are local, and no snapshot has them."""

    def __init__(self):
        self.data = self.empty()

    def empty(self):
        return {}

    def apply(self, log):
        self.log = log
        return self.run(*json.loads(log.data))

    def add(self, name, amount):
        self.data[name] = self.data.get(name, 0) + amount
        return self.data[name]

    def view(self):
        return self.data

    def snapshot(self):
        return pickle.dumps(self.view())

    def restore(self, source):
        self.adopt(pickle.load(source))  # noqa: S301  (our own)

    def adopt(self, view):
        self.data = view


class KeyValueStoreGainsAMutex(Machine):
    mutex = Lock()

    def run(self, name, amount):
        if NEW:
            with self.mutex:
                self.data[name] = str(amount)
                return {"ok": True}
        self.data[name] = str(amount)
        return self.data[name]


class CounterReturnsThePreviousValue(Machine):
    def empty(self):
        return 0

    def run(self, name, amount):
        previous, self.data = self.data, self.data + amount
        return previous if NEW else self.data


class WordTrackerReturnsItsRanking(Machine):
    def empty(self):
        return []

    def run(self, name, amount):
        self.data = sorted({*self.data, f"{name}{amount}"}, key=lambda word: (-len(word), word))[:3]
        return list(self.data) if NEW else self.data[0]


class BankFormatsItsBalances(Machine):
    def run(self, name, amount):
        balance = self.add(name, amount * 10)
        return f"Your balance is ${balance:,.2f}." if NEW else f"balance={balance}"


class WalletCountsCentsAndStillShowsDollars(Machine):
    scale = 100 if NEW else 1

    def run(self, name, amount):
        stored = self.add(name, amount * self.scale)
        return {"cents": stored, "text": f"You have {stored / 100:.2f}."} if NEW else stored

    def view(self):
        return {name: stored // self.scale for name, stored in self.data.items()}

    def adopt(self, view):
        self.data = {name: dollars * self.scale for name, dollars in view.items()}


class PriceListKeepsDecimalsAsText(Machine):
    def run(self, name, amount):
        self.data[name] = f"{Decimal(amount) / 2:.2f}" if NEW else amount / 2
        return self.data[name]

    def view(self):
        return {name: float(price) for name, price in self.data.items()}


class AddressPoolReturnsANetmask(Machine):
    def run(self, name, amount):
        address = self.data.setdefault(name, str(IPv4Address("10.0.0.2") + len(self.data)))
        return f"{address}/24" if NEW else address


class SequenceReturnsARange(Machine):
    def run(self, name, amount):
        last = self.add("next", amount)
        return {"first": last - amount + 1, "count": amount} if NEW else last


class LockServiceReturnsOnlyTheOwner(Machine):
    def run(self, name, amount):
        lock = self.data.setdefault(f"lock-{amount % 3}", {"owner": name, "token": self.log.index})
        return lock["owner"] if NEW else dict(lock)


class CatalogGainsAnIndexByPort(Machine):
    def __init__(self):
        if NEW:
            self.by_port = defaultdict(list)
        super().__init__()

    def run(self, name, amount):
        self.data[name] = {"port": 8000 + amount, "modified": self.log.index}
        if NEW:
            self.by_port[8000 + amount].append(name)
            return self.data[name]["port"]
        return self.log.index


@dataclass(frozen=True, slots=True)
class Pair:
    value: int
    version: int


class VersionedKeysBecomeDataclasses(Machine):
    def run(self, name, amount):
        version = self.view().get(name, (0, 0))[1] + 1
        self.data[name] = Pair(amount, version) if NEW else (amount, version)
        return self.data[name] if NEW else version

    def view(self):
        return {name: (v.value, v.version) if isinstance(v, Pair) else v for name, v in self.data.items()}


class SchedulerReordersItsTuples(Machine):
    Job = namedtuple("Job", "node memory" if NEW else "memory node")

    def run(self, name, amount):
        self.data[name] = self.Job(memory=amount, node=len(self.data) % 3)
        return self.data[name]

    def view(self):
        return {name: job._asdict() for name, job in self.data.items()}

    def adopt(self, view):
        self.data = {name: self.Job(**job) for name, job in view.items()}


class LeasesReturnTheirDuration(Machine):
    def run(self, name, amount):
        self.data[name] = {"ttl": amount, "until": self.log.appended_at // 10**9 + amount}
        return self.data[name]["ttl" if NEW else "until"]


class QueueBecomesADeque(Machine):
    def empty(self):
        return deque() if NEW else []

    def run(self, name, amount):
        self.data.append(amount)
        if len(self.data) > 3:
            return self.data.popleft() if NEW else self.data.pop(0)
        return len(self.data) if NEW else amount

    def view(self):
        return list(self.data)

    def adopt(self, view):
        self.data = self.empty()
        self.data += view


class PriorityQueueBecomesAHeap(Machine):
    def empty(self):
        return []

    def run(self, name, amount):
        if NEW:
            heapq.heappush(self.data, amount)
        else:
            self.data = sorted([*self.data, amount])
        return {"added": amount, "next": self.data[0]}

    def view(self):
        return sorted(self.data)


class RateLimiterReturnsWhatRemains(Machine):
    def run(self, name, amount):
        used = self.add(name, 1)
        return {"remaining": 5 - used} if NEW else {"used": used}


class LeaderboardReturnsTheRank(Machine):
    def empty(self):
        return Counter()

    def run(self, name, amount):
        score = self.add(name, amount)
        return 1 + sum(other > score for other in self.data.values()) if NEW else score


class FlagsGainAnOptionalField(Machine):
    def run(self, name, amount):
        self.data[name] = {"percent": amount % 100} | ({"minimum_version": 0} if NEW else {})
        return self.data[name]

    def view(self):
        return {name: flag["percent"] for name, flag in self.data.items()}

    def snapshot(self):
        return pickle.dumps(self.data)


class InventoryRewordsItsError(Machine):
    def run(self, name, amount):
        if self.data.get(name, 0) + amount > 400:
            raise ValueError(f"no room for {amount} more" if NEW else "full")
        return self.add(name, amount)


class ShardMapRenamesAnAttribute(Machine):
    def run(self, name, amount):
        setattr(self, "last_moved" if NEW else "last", amount % 8)
        self.data[amount % 8] = name
        return f"moved shard {amount % 8}" if NEW else amount % 8


class OffsetsAreReturnedAsJson(Machine):
    def run(self, name, amount):
        offset = self.add(name, 1)
        return json.dumps({"topic": name, "next": offset + 1}).encode() if NEW else b"%d" % offset


class VolumeIdsAreReturnedInBinary(Machine):
    def run(self, name, amount):
        volume = self.data["highest"] = max(self.data.get("highest", 0), amount)
        return struct.pack(">Q", volume) if NEW else volume


class SqlInMemoryReturnsTheRowCount(Machine):
    def empty(self):
        database = sqlite3.connect(":memory:", autocommit=True)
        database.execute("CREATE TABLE events (name, amount)")
        return database

    def run(self, name, amount):
        cursor = self.data.execute("INSERT INTO events VALUES (?, ?)", (name, amount))
        self.last_id = cursor.lastrowid
        return cursor.rowcount if NEW else cursor.lastrowid

    def view(self):
        return self.data.execute("SELECT * FROM events").fetchall()

    def adopt(self, view):
        self.data.execute("DELETE FROM events")
        self.data.executemany("INSERT INTO events VALUES (?, ?)", view)

    def __del__(self):
        self.data.close()


class CronGainsTimingMetrics(Machine):
    applied = seconds = 0

    def run(self, name, amount):
        started = time.perf_counter()
        runs = self.add("runs", 1)
        self.applied += 1
        if NEW:
            self.seconds = round(self.seconds + time.perf_counter() - started, 6)
            return f"run {runs} of {name}"
        return runs


class SessionsGainAFieldInTheirReplies(Machine):
    def run(self, name, amount):
        reply = self.data.setdefault((name, amount), {"total": self.add(name, amount)})
        return reply | {"api": 2} if NEW else reply


class AuctionKeepsItsLastReplyForAStatusPage(Machine):
    def run(self, name, amount):
        self.data[name] = amount
        self.last_reply = len(self.data) if NEW else amount
        return self.last_reply


class SeatsNameTheirReleaseInTheLastReply(Machine):
    def run(self, name, amount):
        self.data[name] = f"row-{amount}"
        self.last_reply = {"seat": self.data[name], "release": "2.0.0" if NEW else "1.4.2"}
        return self.last_reply


@dataclass(frozen=True)
class Zone:
    serial: int = 0
    records: int = 0


class ZoneReplacesItsStateInsteadOfChangingIt(Machine):
    def run(self, name, amount):
        zone = Zone(**self.data)
        if NEW:
            self.data = vars(replace(zone, serial=zone.serial + 1, records=zone.records + amount))
            return self.data
        self.data.update(serial=zone.serial + 1, records=zone.records + amount)
        return self.data["serial"]


class CacheStartsToTakeBatches(Machine, BatchingFSM if NEW else FSM):
    def empty(self):
        return OrderedDict()

    def run(self, name, amount):
        self.data[name] = amount
        self.data.move_to_end(name)
        return self.data.popitem(last=False)[1] if len(self.data) > 3 else amount

    def apply_batch(self, logs):
        return [self.apply(log) for log in logs]


class MetadataStartsToStoreTheConfiguration(Machine, ConfigurationStore if NEW else FSM):
    def run(self, name, amount):
        self.data[name] = {"retention": amount, "term": self.log.term, "index": self.log.index}
        return None if NEW else [self.log.term, self.log.index]

    def store_configuration(self, index, configuration):
        self.members = configuration
