"""The version. An older Python can parse this file, so pip can tell its user which Python is required."""

__version__ = "0.16.0.dev0"
