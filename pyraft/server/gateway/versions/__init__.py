"""The version gate: it enables features from the leader, and keeps out servers that lack them.

A command first waits in ``holding``. Then ``requirements`` finds the features that it needs, and ``enabling`` appends
the entries that enable them. ``vetting`` checks new members and restores.
"""
