"""Members that mount an ``App`` in a web application, instead of running a ``Server``."""

import socket
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from types import SimpleNamespace

import pytest
import uvicorn

from pyraft import Raft, Sessions, Store
from pyraft.server import App
from tests.support.clusters import WAIT_TIMEOUT, config, eventually
from tests.support.http_clusters import agreed_leader
from tests.support.ports import free_addresses

_OPEN_APP = partial(App, insecure=True)


@contextmanager
def mounted(app, path, host="127.0.0.1", **options):
    web = pytest.importorskip("fastapi").FastAPI()
    web.mount(path, app)
    server = uvicorn.Server(
        uvicorn.Config(web, log_config=None, ws="none", timeout_graceful_shutdown=1, **options)
    )
    with socket.create_server(
        (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET
    ) as listener:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            eventually(lambda: server.started)
            yield listener.getsockname()[1]
        finally:
            server.should_exit = True
            thread.join(WAIT_TIMEOUT)


@contextmanager
def running_apps(root, size=3, new_app=_OPEN_APP, new_fsm=Store, path="", **options):
    """Like ``running``, but yield members that mount ``new_app(raft, fsm)`` under ``path``."""
    addresses = {f"n{number}": address for number, address in enumerate(free_addresses(size), 1)}
    options.setdefault("tls", False)
    with ExitStack() as cluster:
        members = []
        for id, address in addresses.items():
            stack, fsm = cluster.enter_context(ExitStack()), Sessions(new_fsm())
            raft = Raft.open(
                root / id, id=id, address=address, fsm=fsm, bootstrap=addresses, config=config(), **options
            )
            app = stack.enter_context(closing(new_app(raft, fsm)))
            stack.enter_context(raft)
            clients = f"127.0.0.1:{stack.enter_context(mounted(app, path))}"
            members.append(
                SimpleNamespace(
                    raft=raft,
                    fsm=fsm,
                    app=app,
                    clients=clients,
                    url=f"http://{clients}{path}",
                    stop=stack.close,
                )
            )
        agreed_leader(members)
        yield members
