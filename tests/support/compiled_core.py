"""A skip marker for tests that patch the core and therefore cannot run against the compiled build."""

import pytest

from pyraft.runtime.compiled import is_compiled

patches_core = pytest.mark.skipif(
    is_compiled(),
    reason="patches a method or constant of the core, which has no effect on compiled code",
)
