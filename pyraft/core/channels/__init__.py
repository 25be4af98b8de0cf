"""Requests between members that do not enter the log."""
