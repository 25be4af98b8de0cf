"""A store that clients reach with HTTP: ``Server``, and ``App`` for web applications of your own.

``Server`` needs the extra ``server``: ``pip install 'pyraft-consensus[server]'``.
"""

from __future__ import annotations

from .gateway.gateway import Gateway
from .http.app import App
from .http.auth import Guard, Rights
from .server import Server

__all__ = ["App", "Gateway", "Guard", "Rights", "Server"]
