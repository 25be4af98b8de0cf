"""What the members do for ``Sessions`` by themselves, however they were started. ``duties`` assembles the parts.

``requirements`` finds the features that a command needs, ``survey`` asks the members what they support, and
``enabling`` appends the entries that enable a feature. ``vetting`` checks new members and restores.
"""
