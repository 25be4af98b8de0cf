"""``SqliteFSM`` and its parts: the guarded write connection, the read-only connections and the files."""
