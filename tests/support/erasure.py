"""A marker for data that is to be erased, and the search for it."""

import subprocess

MARK = "zqerased"


def files_with_mark(folder):
    """Return the files under ``folder`` that have ``MARK`` in any case, relative to it.

    Another process reads them, because closing a file here would drop the locks of LMDB and SQLite.
    """
    done = subprocess.run(
        ["grep", "-rlaiF", "-D", "skip", MARK, "."], cwd=folder, capture_output=True, text=True
    )
    return sorted(name.removeprefix("./") for name in done.stdout.splitlines())
