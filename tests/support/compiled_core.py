"""For tests that reach into the core: which of them cannot run where it is compiled."""

import pytest

from pyraft.runtime.compiled import is_compiled

replaces_a_part = pytest.mark.skipif(
    is_compiled(),
    reason="it replaces a method or a constant of the core, and compiled code does not look for one",
)
