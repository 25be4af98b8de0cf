"""Tests that the conformance checks notice damage to any field, and report every violated contract."""

import inspect
import re
import threading
from dataclasses import dataclass, is_dataclass, replace
from functools import cache
from importlib import import_module
from itertools import combinations
from types import SimpleNamespace
from typing import get_args

import pytest

from pyraft import FSM, messages
from pyraft.configuration import Configuration, Server
from pyraft.log import Log
from pyraft.logstore import InmemStore
from pyraft.messages import (
    AppendEntriesRequest,
    AppendEntriesResponse,
    InstallSnapshotRequest,
    InstallSnapshotResponse,
    RpcHeader,
)
from pyraft.snapshots import InmemSnapshotStore, SnapshotMeta
from pyraft.testing import check_fsm, check_log_store, check_snapshot_store, check_transport
from pyraft.testing.conformance import report
from pyraft.transport import InmemNetwork, InmemTransport
from tests.sim.conformance.check_modules import set_in_all

EMPTY = {int: 0, str: "", RpcHeader: RpcHeader(), Configuration: Configuration()}


@cache
def parameters(kind):
    return {name: p for name, p in inspect.signature(kind).parameters.items() if name != "encoded"}


def defects(*kinds):
    """Yield (class, names) for each field to drop, and for each two fields of one type to swap."""
    for kind in kinds:
        yield from ((kind, (name,)) for name in parameters(kind))
        for a, b in combinations(parameters(kind).values(), 2):
            if a.annotation == b.annotation:
                yield kind, (a.name, b.name)


def damaged(value, kind, names):
    if isinstance(value, list | tuple):
        return type(value)(damaged(item, kind, names) for item in value)
    if not is_dataclass(value) and not isinstance(value, Log):
        return value
    known = parameters(type(value))
    fields = {name: damaged(getattr(value, name), kind, names) for name in known}
    if type(value) is kind and len(names) == 2:
        fields[names[0]], fields[names[1]] = fields[names[1]], fields[names[0]]
    elif type(value) is kind:
        del fields[names[0]]
        if known[names[0]].default is inspect.Parameter.empty:
            fields[names[0]] = EMPTY[known[names[0]].annotation]
    return type(value)(**fields)


def only(monkeypatch, check, *names):
    module = import_module(check.__module__)
    monkeypatch.setattr(module, "CONTRACTS", [c for c in module.CONTRACTS if c.__name__ in names])


def failure(check, *arguments):
    with pytest.raises(AssertionError) as caught:
        check(*arguments)
    return str(caught.value)


def violated(text):
    return re.findall(r"violates the contract (\w+):", text)


def pair_of(kind):
    network = InmemNetwork()
    return kind(network, "a:1"), kind(network, "b:1")


def lossy(kind, names, heartbeats_only=False):
    def damage(value):
        return damaged(value, kind, names)

    class Lossy(InmemTransport):
        def call(self, peer, request, timeout):
            if heartbeats_only and not getattr(request, "is_heartbeat", False):
                return super().call(peer, request, timeout)
            return damage(super().call(peer, damage(request), timeout))

        def pipeline(self, peer, on_reply, on_error):
            inner = super().pipeline(peer, lambda response: on_reply(damage(response)), on_error)
            return SimpleNamespace(send=lambda request: inner.send(damage(request)), close=inner.close)

        def serve(self, handler):
            def receive_snapshot(request, source):
                return damage(handler.receive_snapshot(damage(request), source))

            super().serve(SimpleNamespace(receive=handler.receive, receive_snapshot=receive_snapshot))

    return lambda: pair_of(Lossy)


PATHS = {
    "messages_arrive_intact": (*get_args(messages.Request | messages.Response), Log, Configuration, Server),
    "pipeline_preserves_all_fields": (AppendEntriesRequest, AppendEntriesResponse, Log),
    "snapshot_preserves_all_fields": (InstallSnapshotRequest, InstallSnapshotResponse, Configuration, Server),
}


@pytest.mark.nightly
@pytest.mark.parametrize(("contract", "kind"), [(c, kind) for c in PATHS for kind in (*PATHS[c], RpcHeader)])
def test_transport_that_drops_or_swaps_fields_is_rejected(contract, kind, monkeypatch):
    only(monkeypatch, check_transport, contract)
    for _, names in defects(kind):
        if (kind, names) == (messages.ReadIndexRequest, ("term",)):
            continue
        text = failure(check_transport, lossy(kind, names))
        assert all(re.search(rf"\.{name}[. ]", text) for name in names), names


@pytest.mark.parametrize(
    ("kind", "name"), [(AppendEntriesRequest, "lease"), (AppendEntriesResponse, "hint_term")]
)
def test_field_dropped_only_from_heartbeats_is_named(kind, name, monkeypatch):
    only(monkeypatch, check_transport, "messages_arrive_intact")
    assert f"{kind.__name__}.{name} is 0" in failure(check_transport, lossy(kind, [name], True))


def test_term_of_a_read_may_be_dropped_but_not_altered(monkeypatch):
    class Altering(InmemTransport):
        def call(self, peer, request, timeout):
            if isinstance(request, messages.ReadIndexRequest):
                request = replace(request, term=request.term // 2)
            return super().call(peer, request, timeout)

    only(monkeypatch, check_transport, "messages_arrive_intact")
    check_transport(lossy(messages.ReadIndexRequest, ["term"]))
    assert "ReadIndexRequest.term is" in failure(check_transport, lambda: pair_of(Altering))


def test_new_fields_are_covered(monkeypatch):
    @dataclass(frozen=True)
    class Later(messages.ReadIndexResponse):
        weight: float = 0.0
        zone: str | None = None
        indexes: tuple[int, ...] = ()
        healthy: bool = True

    monkeypatch.setattr(messages, "ReadIndexResponse", Later)
    only(monkeypatch, check_transport, "messages_arrive_intact")
    for name in Later.__annotations__:
        assert f"Later.{name} is" in failure(check_transport, lossy(Later, [name]))


@pytest.mark.parametrize(("kind", "names"), list(defects(Log)))
def test_log_store_that_drops_or_swaps_fields_is_rejected(kind, names, monkeypatch, tmp_path):
    class Lossy(InmemStore):
        def get_log(self, index):
            return damaged(super().get_log(index), kind, names)

    only(monkeypatch, check_log_store, "all_fields_round_trip")
    text = failure(check_log_store, lambda path: Lossy(), tmp_path, False)
    assert all(f"Log.{name} is" in text for name in names)


@pytest.mark.parametrize(("kind", "names"), list(defects(SnapshotMeta, Configuration, Server)))
def test_snapshot_store_that_damages_fields_is_rejected(kind, names, monkeypatch, tmp_path):
    class Lossy(InmemSnapshotStore):
        def list(self):
            if names == ("version",):  # Its default is valid.
                return [replace(m, **{names[0]: getattr(m, names[0]) * 2}) for m in super().list()]
            return damaged(super().list(), kind, names)

    only(monkeypatch, check_snapshot_store, "all_fields_round_trip")
    text = failure(check_snapshot_store, lambda path: Lossy(), tmp_path, False)
    assert all(re.search(rf"\.{name}[. ]", text) for name in names)


class CommitsEverything(InmemStore):
    def get_commit_index(self):
        return self.last_index()


class StoresTheIndexAtOnce(InmemStore):
    def stage_commit_index(self, index):
        self._staged = self._committed = min(index, self.last_index())


class StoresTheIndexOnClose(InmemStore):
    def close(self):
        self._committed = self._staged


class StoresTheIndexOnDeletion(InmemStore):
    def delete_range(self, first, last):
        super().delete_range(first, last)
        self._committed = self._staged


@pytest.mark.parametrize(
    "kind", [CommitsEverything, StoresTheIndexAtOnce, StoresTheIndexOnClose, StoresTheIndexOnDeletion]
)
def test_unsafe_commit_index_is_rejected(kind, tmp_path):
    stores = {}
    text = failure(check_log_store, lambda path: stores.setdefault(path, kind()), tmp_path)
    assert violated(text) == ["commit_index_is_stored_with_entries"]


@pytest.fixture
def hang():
    released = threading.Event()
    yield lambda *_: released.wait()
    released.set()


def test_hang_does_not_hide_later_failures(hang, monkeypatch):
    class Hangs(InmemTransport):
        pipeline = hang

        def call(self, peer, request, timeout):
            raise OSError("broken")

    monkeypatch.setattr(report, "_TIME_LIMIT", 0.6)
    monkeypatch.setattr(report, "_SHORTEST_LIMIT", 0.5)
    broken = ["pipeline_preserves_order", "closed_transport_rejects_calls"]
    only(monkeypatch, check_transport, *broken, "pipeline_preserves_all_fields")
    text = failure(check_transport, lambda: pair_of(Hangs))
    assert violated(text) == broken
    assert text.endswith("too little time: pipeline_preserves_all_fields")


@pytest.mark.parametrize("limit", ["step", "contract"])
def test_hang_names_its_step_and_method(limit, hang, monkeypatch):
    class Hangs(InmemTransport):
        def forget(self, peer):
            hang()

        def serve(self, handler):
            if limit == "contract":
                hang()

    set_in_all(monkeypatch, "_EVENT_TIMEOUT", 0.3)
    monkeypatch.setattr(report, "_TIME_LIMIT", 0.5 if limit == "contract" else 45)
    only(monkeypatch, check_transport, "forgotten_peer_can_be_called_again")
    name = "serve" if limit == "contract" else "forget"
    assert re.search(
        rf"Step: `.*{name}.*`, in \S*Hangs.{name}", failure(check_transport, lambda: pair_of(Hangs))
    )


def test_exception_names_its_step_and_method(monkeypatch, tmp_path):
    class Raises(InmemStore):
        def delete_range(self, first, last):
            raise KeyError(first)

    only(monkeypatch, check_log_store, "delete_range_is_inclusive")
    text = failure(check_log_store, lambda path: Raises(), tmp_path, False)
    assert "Step: `fixture.store.delete_range(1, 3)`" in text and "Raises.delete_range()" in text


def test_restore_that_keeps_the_state_violates_only_that_contract():
    class Appends(FSM):
        data = b""

        def apply(self, log):
            self.data += log.data

        def snapshot(self):
            return self.data

        def digest(self):
            return b"digest of " + self.data

        def restore(self, source):
            self.data += source.read()

    assert violated(failure(check_fsm, Appends, [b"a", b"b"])) == ["restore_discards_previous_state"]


def test_hanging_close_is_reported_only_by_its_contract(hang, monkeypatch):
    class Hangs(InmemTransport):
        close = hang

    set_in_all(monkeypatch, "_EVENT_TIMEOUT", 0.1)
    set_in_all(monkeypatch, "_SHORT_TIMEOUT", 0.01)
    only(monkeypatch, check_transport, "addresses_are_unique", "closed_transport_rejects_calls")
    assert violated(failure(check_transport, lambda: pair_of(Hangs))) == ["closed_transport_rejects_calls"]


def test_every_violated_transport_contract_is_reported(monkeypatch):
    only(monkeypatch, check_transport, *PATHS, "both_ends_serve_and_call")
    assert violated(failure(check_transport, lossy(RpcHeader, ["protocol_version"]))) == list(PATHS)


def test_every_violated_state_machine_contract_is_reported():
    class CannotRestore(FSM):
        def apply(self, log):
            return None

        def snapshot(self):
            return b""

        def restore(self, reader):
            raise OSError("unreadable")

    names = violated(failure(check_fsm, CannotRestore, [b"x"]))
    assert {"restore_matches_replay", "restore_discards_previous_state"} <= set(names)
    assert "apply_is_deterministic" not in names
