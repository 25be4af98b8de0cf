"""``Replicated``, and what it shares with ``SqliteFSM``: calls, typed values, manifests and class versions."""
