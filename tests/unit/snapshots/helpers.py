"""Shared helpers for the snapshot store tests."""

from pyraft.configuration import Configuration, Server, Suffrage
from pyraft.transport import InmemNetwork, InmemTransport

TRANSPORT = InmemTransport(InmemNetwork(), "here:1")
CONFIGURATION = Configuration((Server("n1", "a1"), Server("n2", "a2", Suffrage.NONVOTER)))


def begin(store, index=10, term=3):
    return store.create(1, index, term, CONFIGURATION, 2, TRANSPORT)


def take(store, state=b"hello world", index=10, term=3):
    """Create a complete snapshot and return its ID."""
    with begin(store, index, term) as sink:
        sink.write(state)
    return sink.id


def ids(store):
    return [meta.id for meta in store.list()]


def read(store, id):
    with store.open(id)[1] as reader:
        return reader.read()


def without_meta_crc(meta_json):
    """Return ``meta_json`` as Go would write it, without pyraft's MetaCRC key."""
    text, _, own = meta_json.partition(b',"MetaCRC":')
    assert len(own) == len(b'"UwN+ze8jUto="}\n')
    return text + b"}\n"


def edit_meta(path, old, new):
    """Replace ``old`` with ``new`` in the meta.json at ``path`` and remove MetaCRC, as in a deliberate edit."""
    text = without_meta_crc(path.read_bytes())
    assert old in text
    path.write_bytes(text.replace(old, new))
