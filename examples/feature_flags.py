"""Serve feature flags from a Flask application that has several workers on each of three machines.

Requests read the flags from memory, so they keep working without a quorum. To try it on one machine, start
n1, n2 and n3 in separate terminals, each with its own directory and port:

    export MEMBER_ID=n1 DATA=~/flags/n1
    gunicorn --pythonpath examples --workers 4 --bind 127.0.0.1:8001 feature_flags:app

Then change a flag through any member:

    pyraft put --servers $HOME/flags/n1 flags/new-checkout true
    curl http://127.0.0.1:8002/checkout
"""

import math
import os

from flask import Flask

import pyraft

ID = os.environ["MEMBER_ID"]
ADDRESSES = os.environ.get("MEMBERS", "127.0.0.1:7221,127.0.0.1:7222,127.0.0.1:7223").split(",")
MEMBERS = {f"n{number}": address for number, address in enumerate(ADDRESSES, 1)}

app = Flask(__name__)
client = pyraft.embed(os.environ["DATA"], id=ID, members=MEMBERS)
flags = client.mapping("flags/", max_age=math.inf)


def is_enabled(name: str) -> bool:
    try:
        return flags.get(name) is True
    except (pyraft.RaftError, ValueError) as error:  # The flags have never loaded, or the value is not JSON.
        app.logger.warning("treating the flag %s as disabled: %s", name, error)
        return False


@app.get("/checkout")
def checkout() -> dict[str, object]:
    return {"checkout": "new" if is_enabled("new-checkout") else "old", "worker": os.getpid()}
