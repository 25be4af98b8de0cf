"""Helpers for the CLI commands that work on a data directory."""

import os

from pyraft.cli import main


def pyraft(capsys, *arguments, code=0):
    assert main(list(map(str, arguments))) == code, capsys.readouterr()
    return capsys.readouterr()


def directory_state(folder):
    """Return the names, contents and modification times of everything in ``folder``."""
    found = {}
    for parent, _, names in os.walk(folder):
        found[parent] = os.stat(parent).st_mtime_ns
        for name in set(names) - {"member.sock"}:
            path = os.path.join(parent, name)
            with open(path, "rb") as file:
                found[path] = file.read(), os.stat(path).st_mtime_ns
    return found
