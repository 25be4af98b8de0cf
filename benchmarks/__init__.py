"""Benchmarks for pyraft. Run them with ``python -m benchmarks``."""
