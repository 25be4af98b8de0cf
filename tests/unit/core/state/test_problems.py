"""The reason and advice reported for a failed request to a peer."""

from pyraft.core.state.problems import describe_peer_error
from pyraft.errors import TransportError
from pyraft.transport.base import PossibleProtocolMismatchError


def describe(text, cause=None):
    error = TransportError(f"AppendEntries to n3 at c:7000: {text}")
    error.__cause__ = cause
    return describe_peer_error(error, "n3", "c:7000")


def test_a_refused_connection_is_recognized_by_its_cause():
    assert describe("any wording", ConnectionRefusedError()).startswith(
        "any wording. Check that n3 is running"
    )


def test_a_refused_connection_is_recognized_by_the_os_error_that_grpc_quotes():
    text = "failed to connect to all addresses; last error: connect: Connection refused (111)"
    assert describe(text).startswith("connection refused. Check that n3 is running")


def test_a_protocol_mismatch_is_recognized_by_its_cause_and_keeps_the_original_error():
    assert describe("any wording", PossibleProtocolMismatchError()) == (
        "any wording (perhaps it uses another transport, or only one side uses TLS, or it does not trust this "
        "server's secret or CA, as after a missed step of a rotation)"
    )


def test_advice_follows_the_original_openssl_error():
    original = "certificate verify failed: certificate has expired"
    assert describe(original).startswith(f"{original}. Replace the peer's certificate")


def test_an_unrecognized_error_is_kept_on_one_line():
    assert describe("first\nsecond", TimeoutError()) == "first\\nsecond"
