"""Checks that drive a cluster through load and failures to test pyraft itself."""
