"""Internals of ``FileSnapshotStore``."""
