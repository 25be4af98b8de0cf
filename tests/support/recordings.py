"""Helpers for tests of ``check_release``, and a small state machine to record."""

import json

import pytest

from pyraft import FSM, ConfigError
from pyraft.testing import check_release


class Tally(FSM):
    """Counts votes, up to ``limit`` for each name."""

    limit = 3

    def __init__(self):
        self.votes = {}

    def apply(self, log):
        name = log.data.decode()
        if self.votes.get(name, 0) >= self.limit:
            raise ValueError(f"{name} has enough votes")
        self.votes[name] = self.votes.get(name, 0) + 1
        return self.votes[name]

    def snapshot(self):
        return json.dumps(self.votes, sort_keys=True).encode()

    def restore(self, source):
        self.votes = json.load(source)


VOTES = [b"ann", b"bob", b"ann"]


def files_in(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


def record(factory, commands, directory):
    """Record a release, check that it then passes, and return the new file and the message."""
    before = set(directory.glob("*"))
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CI", raising=False)
        with pytest.raises(AssertionError, match=r"^recorded \d+ commands in ") as caught:
            check_release(factory, commands, directory)
    check_release(factory, commands, directory)
    [path] = set(directory.glob("*")) - before
    return path, str(caught.value)


def refusal(factory, commands, directory, error=AssertionError):
    """Return the message of a check that must fail without changing a file, even outside CI."""
    before = files_in(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("CI", raising=False)
        with pytest.raises((AssertionError, ConfigError)) as caught:
            check_release(factory, commands, directory)
    assert isinstance(caught.value, error)
    assert files_in(directory) == before
    return str(caught.value)
