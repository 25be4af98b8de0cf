"""``SqliteFSM`` and its parts: the guarded write connection, the read-only connections and the files.

Open connections with ``sqlite3.Connection``. Under a tracer, the ``connect`` function returns a proxy, which
``Connection.backup`` and ``sqlite3.Cursor`` do not accept.
"""
