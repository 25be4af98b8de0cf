"""The dashboard: a self-contained page at ``/``, and the event stream that feeds it."""

import re
from base64 import b64encode
from functools import cache
from hashlib import sha256
from pathlib import Path

from ..gateway.gateway import Gateway
from .messages import HttpError, Request, Response


async def serve_overview(gateway: Gateway, request: Request, name: str) -> Response:
    """Stream the cluster overview as server-sent events until the client disconnects."""
    if reason := gateway.overview.refusal:
        raise HttpError(503, f"this member {reason}; use another member", {"retry-after": "5"})
    headers = {"content-type": "text/event-stream; charset=utf-8", "x-accel-buffering": "no"}
    return Response(200, b"", headers, gateway.overview.events())


async def serve_page(gateway: Gateway, request: Request, name: str) -> Response:
    """Return the dashboard page. It contains no cluster data, which its script fetches with the viewer's
    token.
    """
    text, policy = _page()
    headers = {
        "content-type": "text/html; charset=utf-8",
        "content-security-policy": policy,
        "referrer-policy": "no-referrer",
    }
    return Response(200, text, headers)


@cache
def _page() -> tuple[bytes, str]:
    """Return the page and a content security policy that allows only its own script, style and origin."""
    text = Path(__file__).with_name("dashboard.html").read_text(encoding="utf-8")
    hashes = {
        tag: " ".join(
            f"'sha256-{b64encode(sha256(content.encode()).digest()).decode()}'"
            for content in re.findall(f"<{tag}>(.*?)</{tag}>", text, re.DOTALL)
        )
        for tag in ("script", "style")
    }
    policy = (
        f"default-src 'self'; script-src {hashes['script']}; style-src {hashes['style']}; img-src data:; "
        f"base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    return text.encode(), policy
