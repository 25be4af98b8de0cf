"""The leader role: appending, committing, reads, membership changes and leadership transfer."""
