"""The numbers that must keep rising when a cluster loses entries."""


def numbers_of(client):
    """Return a new revision, fencing token and item number."""
    with client.lock("report") as held:
        return client.put("page", b"edit").result(), held.token, client.queue("jobs").put(b"job").result()
