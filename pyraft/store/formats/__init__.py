"""The snapshot formats of ``Sessions`` and ``Store``."""
