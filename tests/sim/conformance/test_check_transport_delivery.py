"""check_transport() detects a transport that reports a delivered request as not delivered."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace

import pytest

from pyraft.errors import NotDeliveredError, TransportError
from pyraft.messages import AskRequest
from pyraft.testing import check_transport
from pyraft.testing.conformance import transport_delivery as delivery
from pyraft.transport import BytesTransport, InmemNetwork, InmemTransport
from tests.sim.conformance.check_modules import set_in_all
from tests.support.clusters import EXPIRING_TIMEOUT


class DeniesQuestions(InmemTransport):
    def call(self, peer, request, timeout):
        try:
            return super().call(peer, request, timeout)
        except TransportError as error:
            if isinstance(request, AskRequest):
                raise NotDeliveredError(str(error)) from error
            raise

    def forget(self, peer):
        self.close()


class DeniesStreams(InmemTransport):
    def pipeline(self, peer, on_reply, on_error):
        return super().pipeline(peer, on_reply, lambda error: on_error(NotDeliveredError(str(error))))

    def install_snapshot(self, *arguments):
        try:
            return super().install_snapshot(*arguments)
        except TransportError as error:
            raise NotDeliveredError(str(error)) from error


def assert_violates(monkeypatch, contract, kind, make_network, text):
    def pair():
        network = make_network()
        return kind(network, "a:1"), kind(network, "b:1")

    monkeypatch.setattr(delivery, "_TIMEOUT", EXPIRING_TIMEOUT)
    set_in_all(monkeypatch, "CONTRACTS", (contract,))
    with pytest.raises(AssertionError, match=f"{text} reached the peer's handler"):
        check_transport(pair)


@pytest.mark.parametrize("contract", delivery.DELIVERY_CONTRACTS)
def test_every_failure_of_a_call_is_checked(monkeypatch, contract):
    assert_violates(monkeypatch, contract, DeniesQuestions, InmemNetwork, "AskRequest")


def test_a_call_that_is_resent_fails_the_check(monkeypatch):
    class Resends(InmemTransport):
        def call(self, peer, request, timeout):
            if isinstance(request, AskRequest):
                with suppress(TransportError):
                    return super().call(peer, request, timeout)
            return super().call(peer, request, timeout)

    contract = delivery.handler_error_does_not_deny_delivery
    assert_violates(monkeypatch, contract, Resends, InmemNetwork, "AskRequest")


def test_an_empty_probe_is_not_a_resend(monkeypatch):
    class Probes(InmemTransport):
        def call(self, peer, request, timeout):
            if isinstance(request, AskRequest):
                with suppress(TransportError):
                    super().call(peer, replace(request, data=b""), timeout)
            return super().call(peer, request, timeout)

    set_in_all(monkeypatch, "CONTRACTS", (delivery.handler_error_does_not_deny_delivery,))
    check_transport(lambda: (Probes(network := InmemNetwork(), "a:1"), Probes(network, "b:1")))


def test_pipelines_and_snapshots_are_checked(monkeypatch):
    contract = delivery.handler_error_does_not_deny_delivery
    assert_violates(monkeypatch, contract, DeniesStreams, InmemNetwork, "a pipelined request, a snapshot")


@pytest.mark.parametrize(
    ("contract", "caught", "raised"),
    [
        (delivery.timeout_does_not_deny_delivery, TimeoutError, NotDeliveredError),
        (delivery.handler_error_does_not_deny_delivery, TransportError, ConnectionRefusedError),
        (delivery.handler_error_does_not_deny_delivery, TransportError, "a resend"),
    ],
)
def test_the_request_method_of_a_bytes_transport_is_checked(monkeypatch, contract, caught, raised):
    class Denies(BytesTransport):
        def __init__(self, handlers, address):
            self.handlers, self.local_address = handlers, address

        def listen(self, handler):
            self.handlers[self.local_address] = handler

        def request(self, address, data, timeout):
            try:
                return threads.submit(self.handlers[address], data).result(timeout)
            except caught as error:
                if raised == "a resend":
                    return self.handlers[address](data)
                raise raised("no response") from error

        def close(self):
            pass

    with ThreadPoolExecutor(16) as threads:
        assert_violates(monkeypatch, contract, Denies, dict, r"request\(\)")
