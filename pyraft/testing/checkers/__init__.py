"""Checkers that verify invariants while a simulated cluster runs.

The docstring of invariants.py lists the invariants and their IDs.
"""
