"""How long ``CommandForwarder`` collects commands for its next request. Safety does not depend on it.

The leader responds to a request when it begins to write the commands to its log. A request that followed at once would
wait for that whole write, and would lack the commands that are submitted meanwhile. A follower therefore delays its
next request until about the end of the write. The leader's request to itself instead stays open for more commands. A
member estimates the leader's write from its own latest write. Forwarder thread only.
"""

from collections.abc import Sized

from ..context import NodeContext

_MAX_BATCH_DELAY = 0.01  # seconds
_FEW_CALLERS = 10  # If fewer commands arrive within that delay, the callers are not getting the GIL.
_MAX_GATHER_WRITES, _MAX_GATHER_SECONDS = 4, 0.25
"""How long a request may collect commands. If a write hangs, later commands stay out and can fail as not applied."""
_GATHER_SHARE = 0.75
"""The part of a write for which a follower collects commands. The rest allows for an error in the estimate."""


class GatherEstimate:
    """The timing of this server's requests. ``delay_s`` is the pause between a response and the next request."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        # The number of consecutive requests whose entries directly followed those of the previous request.
        self._uninterrupted = 0
        self.delay_s = 0.0

    def wait_for_callers(self, arrived: Sized, deadline: float) -> None:
        """Wait briefly for callers that are about to submit commands, so that they share the request.

        These are the handlers in an event loop's current iteration (a *burst*), or else the threads that are still
        being woken with their previous results. The wait for an event loop ends by ``deadline``.
        """
        runtime, proposals = self._node.runtime, self._node.proposals
        all_woken = runtime.signal()

        def on_woken() -> None:
            all_woken.set()
            if len(proposals):  # The runtime keeps only one callback, so this may have replaced the leader's.
                proposals.channel.insist()

        if (burst := self._node.loop_bursts.try_wait(all_woken.set)) is not None:
            while (now := runtime.now()) < (until := min(burst.wait_until(), deadline)):
                all_woken.wait(until - now)
        elif (
            runtime.after_callers(on_woken)
            and not all_woken.wait(_MAX_BATCH_DELAY)
            and len(arrived) < _FEW_CALLERS
        ):
            runtime.hurry_callers()

    def is_still_open(self, sent_at: float) -> bool:
        """Return whether more commands may join the request that this server sent to itself at ``sent_at``."""
        seconds = min(_MAX_GATHER_WRITES * self._node.metrics.log_write_latest_seconds, _MAX_GATHER_SECONDS)
        return self._node.runtime.now() < sent_at + seconds

    def on_response(self, follows_previous: bool) -> None:
        """Record whether the entries of a request directly follow those of the previous request."""
        self._uninterrupted = self._uninterrupted + 1 if follows_previous else 0

    def on_appended(self, count: int, size: int, sent_at: float, now: float, round_trip_s: float) -> None:
        """Update ``delay_s`` now that the leader is writing ``count`` commands from a request of ``size`` bytes."""
        config, write_s = self._node.config, self._node.metrics.log_write_latest_seconds
        if 2 * count >= config.max_append_entries or 2 * size >= config.max_append_bytes:
            seconds = 0.0  # Little more would fit, so a delay could only cost throughput.
        elif self._uninterrupted > 1 and round_trip_s < write_s:
            # No other member's commands share the leader's writes, so wait until this request's results arrive.
            seconds = _MAX_GATHER_WRITES * write_s
        else:
            # Arrive just before the leader's next write. ``waited`` estimates the time between two writes. It is
            # capped, or a request that has missed a write would make the next request miss one too.
            waited = self.delay_s + now - sent_at - round_trip_s
            seconds = _GATHER_SHARE * min(waited, write_s)
        self.delay_s = min(seconds, _MAX_GATHER_SECONDS)
