"""Two releases of a ``VersionedFSM``. The second charges a fee, and adds a command and a parameter."""

import io

from pyraft import Log, Records, RetryCache, VersionedFSM, dispatch


class Bank(VersionedFSM, version=1):
    def __init__(self):
        self.balances, self.retries = {}, RetryCache()

    @dispatch.since(1)
    def pay(self, log, account, amount=10):
        self.balances[account] = self.balances.get(account, 0) + amount
        return self.balances[account]

    @dispatch.since(1)
    def echo(self, log, value, times=1):
        return value * times

    def apply(self, log):
        return dispatch.apply(self, log, self.retries)

    def snapshot(self):
        return Records(self)

    def restore(self, source):
        Records.restore(self, source)

    digest = snapshot


class SecondBank(Bank, version=2):
    @dispatch.since(1, bonus=2)
    def pay(self, log, account, amount=10, bonus=0):
        return super().pay(log, account, amount + bonus - (self.version >= 2))

    @dispatch.since(2)
    def close(self, log, account):
        return self.balances.pop(account)


def call(fsm, key, method, *args, **kwargs):
    return fsm.apply(Log(data=dispatch.encode(key, method, *args, **kwargs)))


def written(captured):
    if isinstance(captured, bytes):
        return captured
    captured.persist(sink := io.BytesIO())
    return sink.getvalue()


def restored(fsm, data):
    fsm.restore(io.BytesIO(data))
    return fsm
