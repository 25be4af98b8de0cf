"""``pyraft log`` describes each queue command as what it is."""

import pytest

from pyraft.cli.entries import _describe_data
from pyraft.store import commands


@pytest.mark.parametrize(
    ("command", "text"),
    [
        (commands.enqueue("q", b"x", delay=1.5, max_size=9), "enqueue in 'q': 'x', delay 1.5 s, max_size 9"),
        (commands.take_item("q", 3), "acquire an item of queue 'q', max_attempts 3"),
        (commands._take_job("q", 3, 1.5), "acquire an item of queue 'q', max_attempts 3, backoff 1.5 s"),
        (commands._receipt("q", 7), "confirm the receipt of ticket 7 of 'q'"),
        (commands._retry("q", 7, "busy", 60), "release ticket 7 of 'q', error 'busy', delay 60 s"),
        (commands.ack("q", 7), "ack ticket 7 of 'q'"),
        (commands.fail("q", 7, "no"), "release ticket 7 of 'q', error 'no'"),
        (commands.withdraw("q", 7), "withdraw ticket 7 of 'q'"),
        (commands.purge("q"), "purge queue 'q'"),
        (commands.requeue_dead("q", 7), "requeue dead letter 7 of 'q'"),
        (commands.purge_dead("q"), "purge all dead letters of 'q'"),
        (commands._report_time(7, 1200), "report the time for delayed items: 1.2 s since entry 7"),
    ],
)
def test_description(command, text):
    assert _describe_data(command) == text
