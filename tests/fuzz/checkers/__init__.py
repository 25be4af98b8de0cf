"""Checkers of pyraft's messages and deadlines, which observe every step of a simulated cluster."""
