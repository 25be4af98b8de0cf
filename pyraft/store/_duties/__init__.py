"""The background work of each member that has ``Sessions``, whether it runs as a ``Server`` or from ``Raft.open``.

Start with ``duties``, which assembles the parts. Most of them make rolling upgrades safe: ``requirements`` finds the
features that a command needs, ``survey`` asks the members what they support, and ``enabling`` appends the entries
that enable a feature. ``vetting`` checks new members and restores.
"""
