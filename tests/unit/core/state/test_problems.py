"""The reason and advice reported for a failed request to a peer, and how often a problem is logged."""

from pyraft.core.state.problems import Problems, describe_peer_error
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


DAY = 24 * 60 * 60


def log_at(texts_by_time):
    """Give one topic each text in turn, and return the logged texts and the ``Problems``."""
    problems = Problems(None, "a:7000", float, (logged := []).append)
    for now, text in texts_by_time.items():
        problems.set_problem("topic", text)
        problems._log_topics(now)
    return logged, problems


def test_a_problem_whose_duration_changes_is_logged_once_a_day():
    logged, _ = log_at({now: f"the time is {10**6 - now} s ahead" for now in (0, 1, DAY - 1, DAY, DAY + 1)})
    assert logged == ["the time is 1000000 s ahead", "the time is 913600 s ahead"]


def test_another_problem_of_the_same_topic_is_logged_at_once():
    texts = ["10.0.0.1 is silent for 5 s", "10.0.0.2 is silent for 5 s", "1 server failed", "2 server failed"]
    assert log_at(dict(enumerate(texts)))[0] == texts


def test_a_problem_that_has_ended_is_forgotten_after_a_day():
    _, problems = log_at({0: "first", 1: "second", DAY: None})
    assert [*problems._log_again_at] == ["second"]
