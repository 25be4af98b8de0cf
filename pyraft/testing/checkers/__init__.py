"""Checkers that verify invariants while a simulated cluster runs."""
