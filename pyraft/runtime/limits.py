"""How much is done, or kept in memory, at once.

These are no settings: every value is right, and the ones here are quick.  They are in one place so that a simulation
can say others, and reach within seconds what happens behind them.
"""

from __future__ import annotations

from typing import NamedTuple


class Limits(NamedTuple):
    """Those of one server."""

    compact_entries: int = 4096
    """Most old entries that one step drops, so that RPCs and timers are served in between."""

    fsm_read_bytes: int = 1024 * 1024
    """Most bytes of entries that the FSM thread reads at once, for a state machine that is far behind."""

    recent_entries: int = 16_384
    """Most entries that stay in memory after they were written, but for those of the latest write."""

    recent_bytes: int = 8 * 1024 * 1024
    """The same in bytes."""

    chunk_entries: int = 128
    """Neighbouring writes are kept, and forgotten, as one until they have so many."""

    window_bytes: int = 8 * 1024 * 1024
    """No further request goes out once that much is on its way to one peer."""

    waiting_rpc_bytes: int = 64 * 1024 * 1024
    """Most bytes of requests that wait for the main thread; then callers are told to come back."""
