"""``Sessions``, its formats, and the access to whichever state machine it wraps."""
