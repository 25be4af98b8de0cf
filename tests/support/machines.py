"""Run a function of a test beside three machines, which are network namespaces without a link to any other network."""

import subprocess
import sys
from importlib import import_module

import pytest

from tests.e2e.faults import network
from tests.e2e.faults.isolation import UNSHARE, check_isolated, check_namespaces, isolated_environment
from tests.support.project import PROJECT

_UNAVAILABLE = 77


def with_machines(function, *arguments):
    """Call ``function`` with the arguments as strings. Every process that it starts ends when it returns."""
    try:
        check_namespaces()
    except network.UnavailableError as error:
        pytest.skip(str(error))
    call = [function.__module__, function.__name__, *map(str, arguments)]
    done = subprocess.run(
        [*UNSHARE, sys.executable, "-m", __name__, *call],
        cwd=PROJECT,
        env=isolated_environment(),
        stdin=subprocess.DEVNULL,
        timeout=280,
    )
    if done.returncode == _UNAVAILABLE:
        pytest.skip("cannot create a network in a namespace")
    assert done.returncode == 0


if __name__ == "__main__":
    check_isolated()
    try:
        network.create()
    except network.UnavailableError:
        sys.exit(_UNAVAILABLE)
    module, name, *arguments = sys.argv[1:]
    getattr(import_module(module), name)(*arguments)
