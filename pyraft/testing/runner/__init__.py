"""Running batches of seeds, and replaying and shrinking failures."""
