"""Modules that had a public-looking path in a release can still be imported from there."""

from importlib import import_module

import pytest


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("opening:open_parts", "_open:open_components"),
        ("names:shown", "_addresses:display_name"),
        ("logstore.stopped:StoppedStore", "logstore.offline:StoppedStore"),
        ("testing.faults.basic:Fault", "testing:Fault"),
        ("testing.judges.violation:Violation", "testing:Violation"),
    ],
)
def test_old_path_exports_the_moved_object(old, new):
    def resolve(path):
        module, name = path.split(":")
        return getattr(import_module(f"pyraft.{module}"), name)

    assert resolve(old) is resolve(new)
