"""The tables that recognize a retried command."""
