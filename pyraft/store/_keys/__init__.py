"""``Store``: keys, locks and queues."""
