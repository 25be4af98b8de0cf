"""The main program of a process that contains one member: ``pyraft.run``, and what it shares with ``pyraft serve``."""
