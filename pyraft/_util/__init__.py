"""Helpers that every layer may use: addresses, advice in messages, files and introspection."""
