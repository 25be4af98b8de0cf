"""The tests of the second release. Run them in this directory with ``python -m pytest``."""

from pathlib import Path

from seats import Seats, encode

from pyraft.testing import check_fsm, check_release

CALLS = [
    encode("k1", 0, "hold", "a1", "ann", 60),
    encode("k1", 1, "hold", "a1", "ann", 60),  # A retry.
    encode("k1", 1, "hold", "a2", "ann", 60),  # A reused key.
    encode("k2", 2, "hold", "a1", "bob", 60),  # A held seat.
    encode("k3", 3, "buy", "a1", "bob"),  # Another customer's seat.
    encode("k4", 4, "buy", "a2", "bob"),  # A free seat.
    encode("k5", 5, "hold", "a2", "bob", 1),  # The shortest hold that the route allows.
    encode("k6", 5, "hold", "a3", "bob", 3600),  # The longest hold.
    encode(None, 5.9, "expire"),  # Too early for a2.
    encode("k7", 6, "buy", "a2", "bob"),  # Too late.
    encode(None, 6, "expire"),
    encode("k8", 59.9, "buy", "a1", "ann"),  # Just in time.
    encode("k9", 59.9, "buy", "a1", "ann"),  # A sold seat.
    encode("k10", 60, "hold", "a1", "bob", 60),
    encode(None, 3605, "expire"),
]
CALLS += [
    encode("r1", 3605, "hold", "c1", "ann", 600),  # Both sides of the limit that the second release adds.
    encode("r2", 3605, "hold", "c2", "ann", 601),
]
CALLS += [
    encode("k11", 3606, "refund", "a1", "ann"),  # Not enabled yet.
    encode("k12", 3606, "hold", "b1", "ann", 60, "aisle"),
    encode(None, 3607, "enable", 2),
    encode(None, 3607, "enable", 1),  # The version never falls.
    encode("k12", 3608, "hold", "b1", "ann", 60, "aisle"),
    encode("k13", 3608, "hold", "b1", "bob", 60),  # The reworded refusal.
    encode("k14", 3608, "hold", "b2", "bob", 600),  # Both sides of the new limit.
    encode("k15", 3608, "hold", "b3", "bob", 601),
    encode("k16", 3609, "refund", "b1", "ann"),  # A seat that is only held.
    encode("k17", 3609, "refund", "a1", "bob"),  # Another customer's seat.
    encode("k11", 3609, "refund", "a1", "ann"),
    encode("k18", 3609, "refund", "a1", "ann"),  # A free seat.
]


def test_commands_are_deterministic_and_survive_a_snapshot() -> None:
    check_fsm(Seats, CALLS)


def test_old_commands_keep_their_effect() -> None:
    check_release(Seats, CALLS, Path(__file__).parent / "recordings")
