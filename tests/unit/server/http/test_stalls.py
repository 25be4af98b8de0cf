"""Which clients count as stalled where the kernel does not tell what they have read, as on a Unix socket."""

from pyraft.server.http.stalls import StallMonitor


class Connection:
    """A protocol and its transport, whose buffer has the same size whenever writing is paused."""

    def __init__(self, write_pause):
        self.transport, self.write_pause, self.is_aborted = self, write_pause, False

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return 65536

    def get_extra_info(self, name):
        return None

    def abort(self):
        self.is_aborted = True


def test_only_a_pause_that_lasts_for_a_whole_period_is_a_stall():
    monitor = StallMonitor()
    connections = idle, reading, stalled = Connection(None), Connection(object()), Connection(object())
    monitor.review_if_due(connections, 100.0)
    monitor.review_if_due(connections, 129.0)
    assert not stalled.is_aborted

    reading.write_pause = object()
    monitor.review_if_due(connections, 130.0)

    assert (idle.is_aborted, reading.is_aborted, stalled.is_aborted) == (False, False, True)
