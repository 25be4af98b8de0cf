"""Each kind of state machine moves between ``Raft.open`` and ``Server``."""

import decimal
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress

import pytest

from pyraft import (
    FSM,
    FSMFailedError,
    Log,
    NotAppliedError,
    Raft,
    RaftError,
    WrongStateError,
)
from pyraft.raft import RaftInternals
from pyraft.server import Server
from pyraft.store import Replicated, Sessions, SqliteFSM, command, encode_call, extensions
from pyraft.store.versions import BASELINE, MAX_VERSION
from pyraft.transport import InmemNetwork, InmemTransport
from tests.support.clusters import WAIT_TIMEOUT, config, elect, eventually, settle

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("replayed_logs")]

IDS = ["n1", "n2", "n3"]


class Plain(FSM):
    """It accepts any command and any snapshot, so only pyraft can keep it from a wrong one."""

    def __init__(self):
        self.text = ""

    def apply(self, log):
        self.text += log.data.decode() + "\n"

    def snapshot(self):
        return b"." + self.text.encode()

    def restore(self, source):
        self.text = source.read()[1:].decode("latin-1")

    def digest(self):
        return self.snapshot()

    def items(self):
        return self.text.splitlines()


class Model(Replicated):
    def __init__(self):
        self.added = []

    @command
    def add(self, item: str) -> None:
        self.added.append(item)

    def items(self):
        return list(self.added)


class UnmarkedModel(Model):
    """Its calls are not marked, as in the log of an earlier release."""

    def apply(self, log):
        return super().apply(log)


class Rounding(UnmarkedModel):
    """Under the rules of cluster version 1, its second call sees the precision that the first has set."""

    @command
    def add(self, item: str) -> None:
        self.added.append(str(decimal.getcontext().prec))
        decimal.getcontext().prec = 5


class Table(SqliteFSM):
    schema = "CREATE TABLE items (item TEXT)"

    @command
    def add(self, item: str) -> None:
        self.db.execute("INSERT INTO items VALUES (?)", (item,))
        with suppress(KeyError):
            self.fail()  # Only the rules of cluster version 5 undo this.

    @command
    def fail(self) -> None:
        self.db.execute("INSERT INTO items VALUES ('undone')")
        raise KeyError

    def items(self):
        return [item for (item,) in self.reader().execute("SELECT item FROM items")]


class Unmarked(Table):
    """Its first call is not marked, as in the log of an earlier release."""

    def apply(self, log):
        assert not log.extensions or log.extensions.startswith(extensions.MARK)
        return super().apply(log)


class Wrapper(FSM):
    def __init__(self, fsm):
        self.parts = {"sessions": Sessions(fsm)}

    def apply(self, log):
        return self.parts["sessions"].apply(log)

    def snapshot(self):
        return self.parts["sessions"].snapshot()

    def restore(self, source):
        self.parts["sessions"].restore(source)


class Hosts:
    def __init__(self, home, kind):
        self.home, self.kind, self.network = home, kind, InmemNetwork()
        self.stacks, self.rafts, self.states, self.servers = {}, {}, {}, {}
        self.numbers, self.acknowledged = itertools.count(), []

    def found(self, *hosts):
        for id, host in zip(IDS, hosts, strict=True):
            self.start(id, host)
        settle(self.rafts.values())
        if set(hosts) == {Server}:
            self.await_version(MAX_VERSION)

    def await_version(self, version):
        eventually(lambda: all(server.fsm.cluster_version == version for server in self.servers.values()))

    def start(self, id, host):
        """Restart ``id`` as a ``Server``, on ``Raft.open``, or on ``Raft.open`` with the wrapper ``host``."""
        self.stop(id)
        stack, state = self.stacks[id], self.states[id] = ExitStack(), self.kind()
        transport = InmemTransport(self.network, f"{id}:1")
        stack.callback(transport.close)
        members = {id: f"{id}:1" for id in IDS} if id in IDS else None
        options = {"id": id, "transport": transport, "bootstrap": members, "config": config()}
        if host is Server:
            server = Server(self.home / id, clients="127.0.0.1:0", fsm=state, standby=not members, **options)
            self.servers[id] = stack.enter_context(server)
            self.rafts[id] = server.raft
        else:
            fsm = state if host is Raft else host(state)
            self.rafts[id] = stack.enter_context(Raft.open(self.home / id, fsm=fsm, **options))

    def stop(self, id):
        self.rafts.pop(id, None)
        self.servers.pop(id, None)
        self.stacks.pop(id, ExitStack()).close()

    def kill(self, *ids):
        """Stop members without a last snapshot."""
        for id in ids:
            self.rafts[id].shutdown().result(WAIT_TIMEOUT)
        for id in ids:
            self.stop(id)

    def lead(self, id):
        def leads():
            leader = elect(self.rafts.values())
            return leader is self.rafts[id] or (leader.leadership_transfer(id).exception() and False)

        eventually(leads)

    def move(self, id, host):
        self.lead(next(other for other in IDS if other != id))
        self.start(id, host)
        self.rafts[id].read_index(WAIT_TIMEOUT).result()

    def add(self, id, host):
        self.start(id, host)
        elect(self.rafts.values()).add_nonvoter(id, f"{id}:1").result(WAIT_TIMEOUT)

    def encode(self, item):
        return item.encode() if self.kind is Plain else encode_call(self.kind.add, item)

    def write(self, id, metadata=b"", timeout=WAIT_TIMEOUT):
        item = str(next(self.numbers))
        self.rafts[id].apply_log(
            Log(data=self.encode(item), extensions=metadata), timeout, forward=True
        ).result()
        self.acknowledged.append(item)

    def open_session(self, id):
        opened = self.rafts[id].apply_log(Log(extensions=extensions.open_session(600)), forward=True)
        opened.result(WAIT_TIMEOUT)
        return opened.index

    @contextmanager
    def writing(self):
        def write():
            while not is_over.wait(0.01):
                for id in IDS:
                    with suppress(RaftError, KeyError):  # The member is restarting.
                        self.write(id)

        is_over = threading.Event()
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                yield
            finally:
                is_over.set()
            writer.result()

    def check(self):
        elect(self.rafts.values()).barrier().result(WAIT_TIMEOUT)
        first, *rest = [
            raft.read(self.states[id].items, WAIT_TIMEOUT).result() for id, raft in self.rafts.items()
        ]
        assert rest == [first] * len(rest)
        assert len(first) == len(set(first))
        assert set(self.acknowledged) <= set(first)
        assert all(item.isdigit() for item in first)

    def verify(self):
        self.check()
        result = self.rafts["n1"].verify_state().result()
        assert (len(result.digests), result.divergence) == (len(self.rafts), None)

    def expect_stop(self, id):
        assert self.rafts[id].wait_stopped(WAIT_TIMEOUT)
        assert "with pyraft.server.Server" in str(self.rafts[id].failure)


@pytest.fixture
def hosts(tmp_path, kind):
    hosts = Hosts(tmp_path, kind)
    yield hosts
    hosts.kill(*hosts.rafts)


def kinds(*classes):
    return pytest.mark.parametrize("kind", classes)


@pytest.mark.nightly
@kinds(Plain, Model, Table, Unmarked)
@pytest.mark.parametrize("added", [Raft, Server])
def test_a_move_under_writes_with_a_step_back_and_an_empty_member(hosts, added):
    hosts.found(Raft, Raft, Raft)
    hosts.write("n1")
    hosts.check()
    with hosts.writing():
        hosts.move("n1", Server)
        hosts.add("n4", added)
        for id, host in [("n1", Raft), ("n1", Server), ("n2", Server), ("n3", Server), ("n4", Server)]:
            hosts.move(id, host)
            hosts.write(id)
        if issubclass(hosts.kind, Table):
            hosts.await_version(BASELINE)  # Later versions wait for the rollback period.
    hosts.servers["n2"].client().apply(hosts.encode("9999999")).result()
    hosts.verify()


def start_alone(home, host, state, **settings):
    options = {"id": "n1", "bootstrap": {"n1": "n1:1"}, "config": config(**settings)}
    options["transport"] = InmemTransport(InmemNetwork(), "n1:1")
    if host is Server:
        return Server(home, clients="127.0.0.1:0", fsm=state, **options)
    return Raft.open(home, fsm=state if host is Raft else host(state), **options)


def read_alone(home, host, kind, then=lambda raft: None):
    with start_alone(home, host, state := kind()) as member:
        raft = member.raft if host is Server else member
        items = raft.read(state.items, WAIT_TIMEOUT).result()
        then(raft)
        return items


def write_twice(raft):
    for item in "12":
        raft.apply(encode_call(Model.add, item), WAIT_TIMEOUT, forward=True).result()


def forget(home, *names):
    """Remove parts of the record. A crash leaves no hash of the stop, and 0.12 leaves nothing."""
    path = home / "pyraft.digests"
    path.write_text(json.dumps(json.loads(path.read_text()) | dict.fromkeys(names)))


class Answering(Rounding):
    @command
    def add(self, item: str) -> str:
        super().add(item)
        return self.added[-1]


class Harmless(UnmarkedModel):
    @command
    def add(self, item: str) -> None:
        super().add(item)
        decimal.getcontext().prec = 5


@pytest.mark.parametrize("host", [Server, Sessions])
@pytest.mark.parametrize(
    ("kind", "forgotten"),
    [(Rounding, ()), (Rounding, ["stopped"]), (Answering, ["stopped"]), (Answering, ["stopped", "bare"])],
)
def test_a_move_that_would_change_the_state_is_refused_until_its_remedy_is_followed(
    tmp_path, host, kind, forgotten
):
    read_alone(tmp_path, Raft, kind, write_twice)
    forget(tmp_path, *forgotten)

    for _ in range(2):
        with pytest.raises(WrongStateError, match=r"Raft\.open.*raft\.snapshot\(\).*repeat the move"):
            read_alone(tmp_path, host, kind)

    assert read_alone(tmp_path, Raft, kind, lambda raft: raft.snapshot().result()) == ["28", "28"]
    assert read_alone(tmp_path, host, kind) == ["28", "28"]


def test_a_refused_move_reports_one_remedy_and_can_be_accepted(tmp_path):
    read_alone(tmp_path, Raft, Rounding, write_twice)

    with start_alone(tmp_path, Sessions, Rounding()) as raft:
        eventually(lambda: RaftInternals(raft).refusal.is_active)
        assert {"repeat the move" in problem for problem in raft.status().problems} == {True}
        raft.accept_replay().result(WAIT_TIMEOUT)
    forget(tmp_path, "stopped")

    assert read_alone(tmp_path, Sessions, Rounding) == ["28", "5"]


@pytest.mark.parametrize("host", [Server, Sessions])
@pytest.mark.parametrize(
    ("kind", "forgotten"), [(UnmarkedModel, ()), (UnmarkedModel, ["stopped"]), (Harmless, ())]
)
def test_unmarked_calls_that_do_not_depend_on_the_rules_move_without_a_snapshot(
    tmp_path, host, kind, forgotten
):
    read_alone(tmp_path, Raft, kind, write_twice)
    forget(tmp_path, *forgotten)

    for _ in range(2):
        assert read_alone(tmp_path, host, kind) == ["1", "2"]
        forget(tmp_path, "stopped")


@pytest.mark.parametrize(("host", "has_moved"), [(Raft, False), (Sessions, False), (Sessions, True)])
def test_a_state_that_is_not_reproducible_is_refused_only_at_a_move(tmp_path, host, has_moved):
    starts = itertools.count()

    class Stamped(UnmarkedModel):
        def __init__(self):
            super().__init__()
            self.started = next(starts)

    if has_moved:
        read_alone(tmp_path, Raft, Stamped, write_twice)
        with pytest.raises(WrongStateError):
            read_alone(tmp_path, host, Stamped)
        read_alone(tmp_path, Raft, Stamped, lambda raft: raft.snapshot().result())
    read_alone(tmp_path, host, Stamped, write_twice)
    assert json.loads((tmp_path / "pyraft.digests").read_text())["bare"] == (host is Raft)

    assert read_alone(tmp_path, host, Stamped)[-2:] == ["1", "2"]


@kinds(Table)
def test_the_first_call_may_come_during_the_move(hosts):
    hosts.found(Raft, Raft, Server)
    with pytest.raises(NotAppliedError, match="Nothing was changed"):
        hosts.write("n3", timeout=0.01)
    hosts.write("n1")
    hosts.write("n3")
    hosts.verify()


@kinds(Unmarked)
def test_an_empty_server_gets_the_calls_of_an_unmarked_log(hosts):
    hosts.found(Raft, Raft, Raft)
    hosts.write("n1")
    hosts.check()
    hosts.add("n4", Server)
    hosts.verify()


@kinds(Table)
def test_a_call_that_waits_for_the_version_fails_at_shutdown(hosts):
    hosts.found(Raft, Raft, Server)
    waiting = hosts.rafts["n3"].apply(hosts.encode("1"), forward=True)
    hosts.stop("n3")
    assert isinstance(waiting.exception(WAIT_TIMEOUT), NotAppliedError)


@kinds(Table)
def test_a_call_waits_for_the_version_and_a_rejected_one_stays_rejected(hosts):
    hosts.found(Server, Server, Sessions)
    hosts.lead("n3")  # Without a gateway, it raises no version.
    rejected = RaftInternals(hosts.rafts["n3"]).apply(hosts.encode("1"), b"")
    assert rejected.exception(WAIT_TIMEOUT).kind == "BadCommand"
    repeated = hosts.rafts["n1"].apply(hosts.encode("1"), forward=True)
    hosts.rafts["n3"].apply_log(Log(extensions=extensions.set_limit("format", 5))).result(WAIT_TIMEOUT)
    repeated.result(WAIT_TIMEOUT)
    hosts.add("n4", Server)
    hosts.check()
    assert hosts.states["n4"].items() == ["1"]


@kinds(Plain, Model, Table)
@pytest.mark.parametrize("id", ["n3", pytest.param("n4", marks=pytest.mark.slow)])
def test_a_returned_or_empty_member_stops_beside_servers_and_continues_as_one(hosts, id):
    hosts.found(Server, Server, Server)
    hosts.lead("n1")
    session = hosts.open_session("n1")
    hosts.check()
    if id in IDS:
        hosts.kill(id)
    with hosts.writing():
        hosts.write("n1", extensions.do(session, 1))
        (hosts.start if id in IDS else hosts.add)(id, Raft)
        hosts.expect_stop(id)
        hosts.write("n1", extensions.do(session, 2))
        hosts.start(id, Server)
    hosts.verify()


@kinds(Plain, pytest.param(Model, marks=pytest.mark.slow), pytest.param(Table, marks=pytest.mark.slow))
def test_a_snapshot_with_sessions_is_refused_with_the_way_to_start(hosts):
    hosts.found(Server, Server, Server)
    hosts.write("n1")
    hosts.move("n1", Server)  # A restarted leader sends an empty member a snapshot.
    hosts.lead("n1")
    hosts.add("n4", Raft)
    hosts.expect_stop("n4")
    with pytest.raises(FSMFailedError, match="Sessions"):
        hosts.start("n4", Raft)
    hosts.start("n4", Sessions)
    hosts.verify()


@kinds(Plain)
def test_a_wrapper_that_hides_sessions_keeps_running(hosts):
    hosts.found(Server, Server, Server)
    hosts.write("n1")
    hosts.move("n3", Wrapper)
    hosts.write("n1", extensions.do(hosts.open_session("n1"), 1))
    hosts.check()


@kinds(pytest.param(Model, marks=pytest.mark.slow), Table)
def test_a_whole_cluster_returns_although_a_member_lags_by_a_session(hosts):
    hosts.found(Server, Server, Server)
    hosts.lead("n1")
    hosts.kill("n3")
    hosts.write("n1", extensions.do(hosts.open_session("n1"), 1))
    hosts.kill("n1", "n2")
    hosts.found(Raft, Raft, Raft)
    hosts.add("n4", Raft)
    hosts.write("n3")
    hosts.verify()


@pytest.mark.slow
@kinds(Model, Table)
def test_a_whole_cluster_returns_one_member_at_a_time_under_writes(hosts):
    hosts.found(Server, Server, Server)
    hosts.write("n1")
    eventually(lambda: all(state._replicated.manifests for state in hosts.states.values()))
    hosts.check()
    with hosts.writing():
        for id, leader in zip(IDS, ["n3", "n3", "n1"], strict=True):
            hosts.lead(leader)
            hosts.kill(id)
            hosts.start(id, Raft)
            hosts.write(id)
    hosts.verify()


@pytest.mark.slow
@kinds(Plain, Model, Table)
def test_a_whole_cluster_returns_with_the_wrapper_and_still_ignores_a_retry(hosts):
    hosts.found(Server, Server, Server)
    retried = Log(data=hosts.encode("9999999"), extensions=extensions.do(hosts.open_session("n1"), 1))
    hosts.acknowledged.append("9999999")
    with hosts.writing():
        for id in IDS:
            hosts.move(id, Sessions)
            hosts.rafts[id].apply_log(retried, forward=True).result(WAIT_TIMEOUT)
            if id == "n1":
                hosts.add("n4", Sessions)
    hosts.verify()


@kinds(Model)
def test_a_whole_cluster_does_not_return_with_a_doubled_retry(hosts):
    hosts.found(Sessions, Sessions, Sessions)
    retried = Log(data=hosts.encode("1"), extensions=extensions.do(hosts.open_session("n1"), 1))
    for _ in range(2):
        hosts.rafts["n1"].apply_log(retried, forward=True).result(WAIT_TIMEOUT)
    hosts.check()
    hosts.kill(*IDS)
    for id in IDS:
        hosts.start(id, Raft)
    hosts.rafts["n1"].campaign()
    hosts.expect_stop(eventually(lambda: next((id for id in IDS if hosts.rafts[id].failure), None)))
    assert all(len(state.items()) < 2 for state in hosts.states.values())
