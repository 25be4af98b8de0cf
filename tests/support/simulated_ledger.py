"""An on-disk ledger for simulated clusters."""

from dataclasses import replace

import pytest

from pyraft.store import SqliteFSM
from pyraft.testing.sim_kv import encode_command
from tests.support.simulated import QUICK

CONFIG = replace(QUICK, trailing_logs=0)
CHECKPOINTS = replace(CONFIG, snapshot_interval=0.05, snapshot_threshold=2)
either_crash = pytest.mark.parametrize("power_loss", [False, True], ids=["crash", "power loss"])


class Ledger(SqliteFSM):
    """Inserts each command as a row, and returns the number of rows."""

    def execute(self, log):
        self.db.execute("CREATE TABLE IF NOT EXISTS ledger (name BLOB)")
        return self.db.execute("INSERT INTO ledger VALUES (?)", (bytes(log.data),)).lastrowid

    @staticmethod
    def draw_command(rng):
        return b"%d" % rng.getrandbits(64)


def rows(ledger):
    return [name for (name,) in ledger.reader().execute("SELECT name FROM ledger ORDER BY rowid")]


def append(cluster, text):
    return cluster.apply(encode_command("k", ("append", text)))
