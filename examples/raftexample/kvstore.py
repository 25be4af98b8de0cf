"""The key-value state machine.

A command consists of one or more lines, each a JSON array ``["/key", "value"]``. A snapshot is one JSON
object.
"""

import json

from pyraft import FSM


def encode_write(key, value):
    """Encode one write as a command.

    Bytes that are not valid UTF-8 survive the round trip, because JSON preserves lone surrogates.
    """
    if not isinstance(key, str):  # A snapshot would silently turn 12 into "12".
        raise TypeError(f"key must be a str, got {type(key).__name__}")
    return json.dumps([key, value.decode(errors="surrogateescape")]).encode() + b"\n"


class KeyValueStore(FSM):
    def __init__(self):
        self._values = {}

    def get(self, key):
        """Return the value of ``key``, or None if it is not set. Safe to call from any thread."""
        value = self._values.get(key)
        return None if value is None else value.encode(errors="surrogateescape")

    def apply(self, log):
        self._values.update(json.loads(line) for line in log.data.splitlines())

    def snapshot(self):
        return json.dumps(self._values).encode()

    def restore(self, source):
        self._values = json.load(source)
