"""A future gives up its grant if and only if the grant has not reached the application."""

import asyncio
import copy
import weakref
from concurrent.futures import Future, as_completed, wait

import pytest

from pyraft import Client, LockTimeoutError
from tests.support.clusters import WAIT_TIMEOUT, eventually
from tests.support.http_clusters import running


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with (
        running(tmp_path_factory.mktemp("servers"), size=1) as (server,),
        Client(server.clients, timeout=WAIT_TIMEOUT, ttl=600) as client,
    ):
        yield client


async def wrapped(future):
    return await asyncio.wrap_future(future)


READS = {
    "wrap_future": lambda future: asyncio.run(wrapped(future)),
    "wait_for": lambda future: asyncio.run(asyncio.wait_for(future, WAIT_TIMEOUT)),
    "as_completed": lambda future: next(as_completed([future])).result(),
    "inherited method": Future.result,
    "inherited field": lambda future: future._result,
    "copy": lambda future: copy.copy(future).result(),
}


def use_and_drop(lock, use):
    future = lock.acquire()
    wait([future], WAIT_TIMEOUT)
    value, reference = use(future), weakref.ref(future)
    del future
    eventually(lambda: reference() is None)
    return value


@pytest.mark.parametrize("route", READS)
def test_grant_that_was_read_outlives_its_future(client, route):
    hold = use_and_drop(client.lock(route), READS[route])

    with pytest.raises(LockTimeoutError):
        client.lock(route).acquire(0.1).result()
    assert not hold.is_lost


@pytest.mark.parametrize("inspect", [id, repr, Future.done, Future.exception])
def test_unread_grant_is_released(client, inspect):
    lock = client.lock(inspect.__name__)
    use_and_drop(lock, inspect)

    lock.acquire(WAIT_TIMEOUT).result()
