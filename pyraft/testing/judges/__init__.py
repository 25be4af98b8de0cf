"""Former name of ``pyraft.testing.checkers``."""
