"""The server side of the control protocol: one JSON object per line on standard input and output.

The Python servers use this module. benchmarks/go/main.go implements the same protocol.
"""

import json
import sys
import traceback
from typing import Any

from .workloads import UnsupportedError


def respond(**line: Any) -> None:
    print(json.dumps(line), flush=True)


def serve_requests(handler: object) -> None:
    """Dispatch each request on standard input to a method of ``handler``, until end of file."""
    for line in sys.stdin:
        request = json.loads(line)
        try:
            respond(ok=getattr(handler, request["do"])(**request["with"]))
        except UnsupportedError as error:
            respond(error=f"unsupported: {error}")
        except Exception:
            respond(error=traceback.format_exc())
