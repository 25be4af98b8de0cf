"""The modules that ``check_transport`` is made of, so that a test can change something in all of them."""

from __future__ import annotations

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
    """Replace ``name`` wherever it is known."""
    holders = [module for module in MODULES if hasattr(module, name)]
    assert holders, name
    for module in holders:
        monkeypatch.setattr(module, name, value)
