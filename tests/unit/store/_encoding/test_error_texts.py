"""Errors describe what happened in the user's terms."""

from decimal import Decimal

import pytest

from pyraft import CommandFailedError, ConfigError, Replicated, query
from pyraft.server.gateway.proposals import InvalidCommandError
from pyraft.store import commands, encode_call, read_answer
from pyraft.store._sessions.dispatch import answer_query


class Plain(Replicated):
    @query
    def get(self):
        return object()


class Typed(Replicated):
    @query
    def get(self) -> Decimal:
        return object()


@pytest.mark.parametrize("kind", [Plain, Typed])
def test_unencodable_query_result_does_not_mention_a_command(kind):
    with pytest.raises(CommandFailedError, match="the query's result of type object cannot be") as failed:
        read_answer(answer_query(kind(), encode_call(kind.get)))
    assert (failed.value.kind, failed.value.value) == ("ResultNotSendable", "object")


def test_rejection_that_an_upgrade_ends_is_not_called_permanent():
    error = InvalidCommandError(3, False, "Upgrade the servers")
    assert str(error) == "command 3 was rejected, and with it the entire batch: Upgrade the servers"


def test_invalid_queue_name_is_called_a_name():
    with pytest.raises(ConfigError, match="^the name of a lock or queue must be a non-empty str"):
        commands.enqueue("", b"item")
