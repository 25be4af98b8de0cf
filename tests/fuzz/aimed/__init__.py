"""The faults of short seeds, which make their own requests and end with an idle cluster."""
