"""Embed a replicated key-value store in a FastAPI application.

No other service is needed, and the cluster tolerates the failure of any one of its three processes. Start n1,
n2 and n3 in separate terminals:

    python examples/fastapi_app.py n1

Then call the application's own routes on any member, or pyraft's HTTP API under /store:

    curl -X POST http://127.0.0.1:8001/visits/home
    curl http://127.0.0.1:8002/visits/home
    curl -X PUT -d red http://127.0.0.1:8003/store/v1/keys/color

Each member runs inside its web process, so this works only with one worker. With several, use pyraft.embed,
as feature_flags.py does.
"""

import argparse
from contextlib import asynccontextmanager

import uvicorn
from fastapi import FastAPI
from fastapi.responses import JSONResponse

from pyraft import ConfigError, NotAppliedError, OutcomeUnknownError, Raft, RaftError, Sessions, Store
from pyraft.server import App, Authorizer
from pyraft.store import commands

# The status tells the client what to do next: fix the request (400), retry it (503), or check whether it was
# applied before retrying (504).
ERROR_STATUS = {ConfigError: 400, NotAppliedError: 503, OutcomeUnknownError: 504}


def make_app(data_dir: str, id: str, members: dict[str, str]) -> FastAPI:
    store = Store()
    fsm = Sessions(store)
    raft = Raft.open(data_dir, id=id, address=members[id], fsm=fsm, bootstrap=members)
    # With an empty list, the guard only rejects cross-origin requests from browsers. Authentication is left
    # to the application.
    store_app = App(raft, fsm, guard=Authorizer([]))

    @asynccontextmanager
    async def lifespan(_: FastAPI):
        async with raft:
            yield
            store_app.close()

    app = FastAPI(lifespan=lifespan)
    app.mount("/store", store_app)

    @app.post("/visits/{page}")
    async def visit(page: str) -> int:
        """Increment the page's visit count. The gateway forwards the command to the leader."""
        count: int = await store_app.gateway.apply(commands.add(f"visits/{page}"))
        return count

    @app.get("/visits/{page}")
    async def visits(page: str) -> int:
        await store_app.gateway.refresh()  # make the following read linearizable
        entry = store.get(f"visits/{page}")
        return 0 if entry is None else int(entry.value)

    @app.exception_handler(RaftError)
    async def handle_raft_error(_: object, error: RaftError) -> JSONResponse:
        status = next((status for kind, status in ERROR_STATUS.items() if isinstance(error, kind)), 500)
        return JSONResponse({"error": str(error)}, status)

    return app


def main() -> None:
    parser = argparse.ArgumentParser(description="Run one member of a three-member cluster.")
    parser.add_argument("id", choices=["n1", "n2", "n3"])
    parser.add_argument(
        "--port",
        type=int,
        default=8001,
        help="client port of n1; n2 and n3 use the next two, and the member ports are 10 higher",
    )
    parser.add_argument("--data", default="data", help="parent of the members' data directories")
    options = parser.parse_args()

    members = {f"n{number + 1}": f"127.0.0.1:{options.port + 10 + number}" for number in range(3)}
    app = make_app(f"{options.data}/{options.id}", options.id, members)
    # Watch connections stay open indefinitely, so without a timeout uvicorn would never finish shutting down.
    uvicorn.run(
        app, port=options.port + int(options.id[1]) - 1, timeout_graceful_shutdown=2, log_level="warning"
    )


if __name__ == "__main__":
    main()
