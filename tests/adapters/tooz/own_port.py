"""A pytest plugin for tooz's tests. One of them expects that nothing listens on port 1; give it a port of ours."""

import socket

import pytest
from tooz import coordination


@pytest.fixture(autouse=True)
def closed_port(monkeypatch):
    get_coordinator = coordination.get_coordinator
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        replacement = f"pyraft://127.0.0.1:{reserved.getsockname()[1]}/f00?timeout=1"

        def redirect(url, *arguments, **options):
            return get_coordinator(replacement if "//localhost:1/" in url else url, *arguments, **options)

        monkeypatch.setattr(coordination, "get_coordinator", redirect)
        yield
