"""A Flask application with typed, replicated state and a lock, for several workers on each of three machines.

To try it on one machine, start n1, n2 and n3 in separate terminals, each with its own directory and port:

    export MEMBERS='{"n1": "127.0.0.1:7231", "n2": "127.0.0.1:7232", "n3": "127.0.0.1:7233"}'
    export MEMBER_ID=n1 DATA=~/box-office/n1
    gunicorn --pythonpath examples/box_office --workers 4 --bind 127.0.0.1:8001 web:app

Then buy a ticket from one of them, and list the tickets on another:

    curl -X POST http://127.0.0.1:8001/tickets
    curl http://127.0.0.1:8002/tickets
"""

import json
import os
from decimal import Decimal

from flask import Flask
from state import BoxOffice, SeatTakenError

import pyraft

ID, MEMBERS = os.environ["MEMBER_ID"], json.loads(os.environ["MEMBERS"])
client = pyraft.embed(os.environ["DATA"], id=ID, members=MEMBERS, fsm=BoxOffice, ttl=5)
app = Flask(__name__)


@app.post("/tickets")
def buy() -> tuple[dict[str, object], int]:
    try:
        with client.lock("checkout"):  # One buyer at a time, across all workers and machines.
            seat = len(client.call(BoxOffice.sold).result()) + 1
            return {"ticket": client.call(BoxOffice.sell, seat, Decimal("12.50")).result()}, 201
    except SeatTakenError as error:
        return {"error": str(error)}, 409
    except pyraft.RaftError as error:
        return {"error": str(error)}, 503


@app.get("/tickets")
def tickets() -> dict[str, object]:
    return {"tickets": client.call(BoxOffice.sold).result(), "worker": os.getpid()}
