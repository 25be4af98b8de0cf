"""Forwarding of proposals from any member to the leader."""
