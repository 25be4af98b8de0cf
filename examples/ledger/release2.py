"""The second release charges a fee for each transfer.

``compatible_with=1`` lets the routes and the leader's task keep calling the methods of the first release.
"""

import release1
from release1 import BANK, Transfer

from pyraft import command

FEE = 10  # cents


class Ledger(release1.Ledger, version=2, previous=release1.Ledger, compatible_with=1):
    def migrate(self, old: release1.Ledger) -> None:
        self.db.execute("ALTER TABLE transfers ADD COLUMN fee INTEGER NOT NULL DEFAULT 0")

    @command
    def transfer(self, request: str, transfer: Transfer) -> int:
        id = super().transfer(request, transfer)
        if transfer.source != BANK:
            self.move(request, Transfer(transfer.source, BANK, FEE))
            self.db.execute("UPDATE transfers SET fee = ? WHERE id = ?", (FEE, id))
        return id
