"""The follower and candidate roles, and cluster discovery for a server with an empty disk."""
