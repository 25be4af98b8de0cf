"""The ``pyraft`` command with a ``Store`` that turns the value "red" into the one in the first argument."""

import sys
from copy import copy

from pyraft import Store
from pyraft.cli import main

apply_batch = Store.apply_batch


def apply_wrongly(store, logs):
    logs = [copy(log) for log in logs]
    for log in logs:
        log.data = log.data.replace(b"red", sys.argv[1].encode())
    return apply_batch(store, logs)


if __name__ == "__main__":
    Store.apply_batch = apply_wrongly
    sys.exit(main(sys.argv[2:]))
