"""The manual's steps move the previous release's service to ``dispatch`` and ``Records``."""

import io
import runpy
import sys

import pytest

from pyraft import CommandFailedError, Log, dispatch
from pyraft._fsm.capabilities import capture_digest
from pyraft.testing import check_fsm, check_release, migration
from tests.released.make_reservations import PROGRAM
from tests.support.reservations import snapshot_of, write_bridge


@pytest.fixture
def bridge(tmp_path, monkeypatch):
    write_bridge(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield runpy.run_path(str(tmp_path / "seats.py"))
    del sys.modules["old_seats"]


def test_the_old_entries_keep_their_effect_and_their_keys(bridge):
    kind, old = bridge["Seats"], bridge["old_seats"].Seats()
    new, hold = kind(), Log(data=bridge["encode"]("k1", 0, "hold", "a1", "ann", 60))
    retry = Log(data=dispatch.encode("k1", kind.hold, "a1", "ann", 60))
    held = old.apply(hold)

    assert new.apply(hold) == held
    assert (snapshot_of(new), capture_digest(new)()) == (snapshot_of(old), capture_digest(old)())
    with pytest.raises(CommandFailedError):
        new.apply(retry)

    new.apply(migration(2))
    for snapshot, version in (snapshot_of(new), 2), (snapshot_of(old), 1):
        new.restore(io.BytesIO(snapshot))
        assert (new.version, new.apply(hold), new.seats) == (version, held, old.seats)
    new.apply(migration(2))
    assert new.apply(retry) == held


def test_it_passes_the_checks_with_the_old_recordings(bridge, monkeypatch):
    monkeypatch.setenv("CI", "true")
    kind, encode = bridge["Seats"], bridge["encode"]
    calls = [encode("k1", 0, "hold", "a1", "ann", 60), migration(2), encode("k2", 1, "hold", "a2", "bob", 60)]
    calls += [dispatch.encode("k3", kind.hold, "a3", "cy", 60), dispatch.encode(None, kind.expire)]

    check_fsm(kind, calls)
    with pytest.raises(AssertionError, match="has no recording of this release"):
        check_release(kind, calls, PROGRAM / "recordings")
