"""A replicated class that stores any value, and values that test its limits."""

from pyraft import Replicated, command, query


class Documents(Replicated):
    def __init__(self):
        self.documents = {}

    @command
    def put(self, name, body):
        self.documents[name] = body
        return body

    @query
    def echo(self, body):
        return body


def nested(depth, wrap=lambda inner: [inner]):
    value = None
    for _ in range(depth):
        value = wrap(value)
    return value


def raw_put(argument):
    """Encode a call without any validation, as a client in another language does."""
    return b"\x93\x01\xa3put\x92\xa1a" + argument


def array(count, item):
    return b"\xdd" + count.to_bytes(4) + item * count
