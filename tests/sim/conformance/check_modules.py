"""The modules that implement ``check_transport``, so that a test can patch a name in all of them."""

import importlib

from pyraft.testing.conformance import transport, transport_pair
from pyraft.testing.conformance import transport as transport_snapshots

MODULES = (
    importlib.import_module("pyraft.testing.check_transport"),
    transport,
    transport_pair,
    transport_snapshots,
)


def set_in_all(monkeypatch, name, value):
    """Set ``name`` to ``value`` in every module that has it."""
    holders = [module for module in MODULES if hasattr(module, name)]
    assert holders, name
    for module in holders:
        monkeypatch.setattr(module, name, value)
