"""The rests of a stream, on a clock that only its work and its waits advance."""

from types import SimpleNamespace

import pytest

from pyraft.core.snapshot.pacing import DigestPacer, Pacer

WRITE_SECONDS = 0.0001


class Server:
    def __init__(self, is_busy=True, is_moving=True, wait_for_gil=0.0):
        self.time, self.is_busy, self.is_moving, self.wait_for_gil = 0.0, is_busy, is_moving, wait_for_gil
        self.runtime = SimpleNamespace(measured=lambda: self.time, signal=lambda: self)
        self.fsm = self.status = self

    @property
    def position(self):
        return self.time if self.is_moving else 0

    def has_commands(self):
        return self.is_busy

    def wait(self, seconds):
        self.time += seconds + self.wait_for_gil

    def stream(self, on_write, work=2.0):
        """Return the duration of a stream that takes ``work`` seconds without rests."""
        started_at = self.time
        for _ in range(round(work / WRITE_SECONDS)):
            self.time += WRITE_SECONDS
            on_write(1)
        return self.time - started_at


@pytest.mark.parametrize("wait_for_gil", [0.0, 0.005, 0.05])
def test_commands_get_half_of_the_time_and_no_more(wait_for_gil):
    server = Server(wait_for_gil=wait_for_gil)
    assert server.stream(Pacer(server, lambda: True).give_way) == pytest.approx(4.0, abs=0.1)


def test_an_idle_or_stopping_server_does_not_rest():
    for server, may_rest in (Server(is_busy=False, is_moving=False), lambda: True), (Server(), lambda: False):
        assert server.stream(Pacer(server, may_rest).give_way) == pytest.approx(2.0)


def test_the_gil_is_released_briefly_between_commands():
    server = Server(is_busy=False)
    assert 2.01 < server.stream(Pacer(server, lambda: True).give_way) < 2.2


def test_commands_are_ignored_while_they_make_no_progress():
    server = Server(is_moving=False)
    pacer = Pacer(server, lambda: True)
    assert server.stream(pacer.give_way) < 2.1
    server.is_moving = True
    assert server.stream(pacer.give_way) > 3.9


@pytest.mark.parametrize(
    ("seconds", "expected_size"),
    [(2.01, 20_000), (3.0, 20_000), (3.0, 15_000), (2.25, 0), (2.25, 2000), (2.01, 200_000)],
)
def test_a_digest_meets_its_timeout(seconds, expected_size):
    server = Server()
    pacer = DigestPacer(server, seconds, expected_size)
    assert server.stream(pacer.on_write) < seconds


@pytest.mark.parametrize(("seconds", "expected_size"), [(6.0, 20_000), (30.0, 0)])
def test_a_digest_with_time_to_spare_gives_way_throughout(seconds, expected_size):
    server = Server()
    pacer = DigestPacer(server, seconds, expected_size)
    assert server.stream(pacer.on_write) > 3.9
