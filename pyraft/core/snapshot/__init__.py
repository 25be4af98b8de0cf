"""Taking snapshots, writing backups, and restoring at startup or on request."""
