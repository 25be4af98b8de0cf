"""The recordings of ``check_release``: making them, their format, comparing code with them, and its report."""
