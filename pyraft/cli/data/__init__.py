"""The commands that inspect and change stored data other than single keys."""
