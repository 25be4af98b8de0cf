"""An idle stream asks at every keepalive whether its member is current, but never twice at once."""

from concurrent.futures import Future
from unittest.mock import Mock

from pyraft import ReadTimeoutError
from pyraft.server.http.watch import LeaderContact


def test_the_next_keepalive_after_a_successful_check_starts_another():
    def checks_at(seconds):
        clock.return_value = seconds
        contact.start_check()
        return gateway.refresh.call_count

    first, second, clock = Future(), Future(), Mock()
    gateway = Mock(refresh=Mock(side_effect=[first, second]))
    contact = LeaderContact(gateway, clock)
    first.set_result(None)

    assert [checks_at(seconds) for seconds in (0, 0.5, 1, 3)] == [1, 1, 2, 2]
    assert not contact.is_lost
    second.set_exception(ReadTimeoutError("the member receives no entries"))
    assert contact.is_lost
