"""A bounded table of results that lets a state machine recognize retried requests.

Everything here is replicated state, and therefore permanent: the format, the limits, the accepted values, the
texts of the errors and the point at which a key is forgotten. See docs/design/store.md#the-retry-cache.
"""
