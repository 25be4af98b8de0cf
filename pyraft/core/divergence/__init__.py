"""Comparing the members' states at one log index, and acting on the result."""
