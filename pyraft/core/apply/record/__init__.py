"""The checks that a restart reproduces the earlier outcomes and state, and the refusal to serve a wrong state."""
