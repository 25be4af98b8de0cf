"""The callers and reads that wait for the FSM thread."""
