"""Internals of ``LMDBStore``."""
