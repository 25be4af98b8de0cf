"""The ``accept`` command, which lets a stopped server that refuses calls serve the state that it has.

A server refuses calls if a verification has stored a verdict against it, or if a replay of its log contradicts the
recorded outcomes of the original run. An operator who intended the change runs this command to delete both.
"""

from argparse import Namespace
from contextlib import ExitStack

from ..._util.fs import disk_errors
from ...core.apply.record.replay import RecordFile
from ...core.state.node_state import load_verdict, save_verdict
from ..exit_codes import SUCCESS
from ..offline import exit_on_error
from ..output import print_out, printable
from ..recover import _restore_ownership
from .stores import open_for_reading, open_for_writing
from .views import store_errors


def accept(options: Namespace) -> int:
    """Delete the verdict and the recorded outcomes. The log and the snapshots stay."""
    with exit_on_error(), ExitStack() as opened:
        store = open_for_reading(options, opened)
        id, verdict = store.server_id or "", load_verdict(store)
    try:
        with exit_on_error(), store_errors("update the stores"), ExitStack() as opened:
            _, stable = open_for_writing(options, id, opened)
            with disk_errors("failed to delete the record of the original run"):
                RecordFile(options.directory).delete()
            if verdict is not None:
                save_verdict(stable, None)
    finally:
        _restore_ownership(options.directory, options.directory)
    advice = (
        "No majority agrees, so accept no other member, and run `pyraft verify` once this one is up"
        if verdict is not None and verdict.is_tie
        else "It refuses calls again if the majority has another state, so accept the change on every member that "
        "refuses, and then run `pyraft verify`"
    )
    print_out(f"{printable(id)} will serve the state that its code computes at the next start. {advice}")
    return SUCCESS
