"""Liveness checks, which verify that a simulated cluster makes progress."""
