"""The HTTP layer of the client and the CLI: connections, endpoints, retries and event streams."""
