"""The Flask front end."""

from cluster import RequestError, ask, authenticate, bounded, explain, retry_key, submit
from flask import Flask, Response, jsonify, request
from queries import ReadableSeats
from seats import Record, Seats

from pyraft import RaftError

app = Flask(__name__)


def respond(status: int, body: Record | None) -> Response:
    response = jsonify(body)
    response.status_code = status
    if status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    return response


@app.before_request
def require_token() -> None:
    authenticate(request.headers.get("Authorization"))


@app.errorhandler(RequestError)
@app.errorhandler(RaftError)
def on_error(error: RequestError | RaftError) -> Response:
    return respond(*explain(error))


@app.post("/seats/<seat>/hold")
def hold(seat: str) -> Response:
    key, owner = retry_key(request.headers.get), bounded("owner", request.args.get("owner"))
    return respond(*submit(key, Seats.hold, bounded("seat", seat), owner, 600))


@app.post("/seats/<seat>/buy")
def buy(seat: str) -> Response:
    key, owner = retry_key(request.headers.get), bounded("owner", request.args.get("owner"))
    return respond(*submit(key, Seats.buy, bounded("seat", seat), owner))


@app.get("/seats/<seat>")
def get(seat: str) -> Response:
    return respond(200, ask(ReadableSeats.lookup, seat))
