"""Every module can be imported on the running Python."""

import subprocess
import sys

import pytest

PROGRAM = """
import importlib, pkgutil, pyraft
for module in pkgutil.walk_packages(pyraft.__path__, "pyraft."):
    try:
        importlib.import_module(module.name)
    except ImportError as error:
        package, _, adapter = module.name.rpartition(".")
        if package != "pyraft.integrations" or adapter not in str(error).lower():
            raise
    print(module.name)
"""


@pytest.mark.slow
def test_every_module_is_imported_without_a_warning():
    """An adapter may lack the package that it adapts."""
    done = subprocess.run([sys.executable, "-W", "error", "-c", PROGRAM], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert "pyraft.store.domain.exceptions" in done.stdout.split()
