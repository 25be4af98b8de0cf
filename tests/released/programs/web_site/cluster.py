# cluster.py
import logging
import os
import re
from hashlib import sha256
from threading import Thread

from once import Once, Refused
from pyraft import Client, CommandFailedError, CommandTooLargeError, ConfigError, RaftError
from pyraft.errors import WouldDeadlockError
from pyraft.transport import Tls

servers = os.getenv("PYRAFT_SERVERS") or "unix:PYRAFT_SERVERS-is-not-set"  # `manage.py migrate` needs none.
tls = Tls.from_files(ca=ca) if (ca := os.getenv("PYRAFT_CA")) else None
client = Client(servers, timeout=5, follow=False, tls=tls, token=os.getenv("PYRAFT_TOKEN") or None)
probe = Thread()  # It is alive during an outage, and a fork does not inherit it.


class Unavailable(Exception):
    def __str__(self):
        return "Please reload this page shortly. If you sent a form, it may have succeeded, so do not start again."


def wait_for_cluster():
    while isinstance(client.call(Once.ping).exception(), TimeoutError):
        logging.getLogger(__name__).warning("the cluster still does not respond")


def ask(method, /, *args, **kwargs):
    global probe
    if probe.is_alive():
        raise Unavailable
    try:
        return client.call(method, *args, **kwargs).result()
    except RaftError as error:
        if not isinstance(error, CommandFailedError | CommandTooLargeError | ConfigError | WouldDeadlockError):
            thread = Thread(target=wait_for_cluster, daemon=True)
            thread.start()
            thread.join(0.5)  # If the cluster is healthy, no other request is affected.
            probe = thread
        elif getattr(error, "kind", "") not in ("ClassVersionTooLow", "ClassVersionTooOld", "UnknownQuery"):
            raise  # No retry can succeed.
        logging.getLogger(__name__).warning("cannot call %s: %s", method.__name__, error)
        raise Unavailable from error


def submit(user, key, method, /, *args, **kwargs):
    if user in (None, "") or not hasattr(method, "is_once"):
        raise TypeError("submit needs the ID of a user or guest, and a method with @Once.per_form")
    if not re.fullmatch("[0-9a-f-]{32,64}", str(key)):
        raise Refused("This form has no valid key.")
    # Hash the request here. On the members, its default arguments could differ during a release.
    request = sha256(ascii([method.__name__, args, kwargs]).encode()).digest()
    return ask(method, [f"{user}:{key}", request], *args, **kwargs)
