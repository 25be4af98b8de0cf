"""The rules of the Raft algorithm as pure functions, with no clock, I/O or locks."""
