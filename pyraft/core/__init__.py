"""The internals of a Raft server. This package is private and has no compatibility guarantees."""
