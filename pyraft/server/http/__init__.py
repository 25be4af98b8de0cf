"""The HTTP API: routes, authentication, event streams, metrics and the dashboard."""
