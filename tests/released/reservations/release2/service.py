"""Run one member of the service: ``python -m service NAME PORT``. See docs/tutorial/build-a-service.md."""

import asyncio
import json
import logging
import os
import re
import sys
from functools import partial
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Literal

import uvicorn
from routes import create_app, lead
from seats import Seats

from pyraft import Config, Raft, run
from pyraft.server import AccessList, App, Authorizer
from pyraft.transport import Tls


def read_callers(path: str) -> dict[str, str]:
    names = {}
    for number, data in enumerate(Path(path).read_bytes().splitlines(), 1):
        try:
            line = data.decode("utf-8-sig").strip()
        except UnicodeDecodeError:
            raise ValueError(f"{path}, line {number}: this is not UTF-8; save the file as UTF-8") from None
        if not line or line.startswith("#"):
            continue
        if not (match := re.fullmatch(r"(\w\S*)\s+(\S+?)(\s+-)?\s*(#.*)?", line)):
            raise ValueError(f"{path}, line {number}: expected a name and the SHA-256 of a token")
        if not re.fullmatch("[0-9a-f]{64}", digest := match[2].lower()):
            logging.warning("%s, line %d has no SHA-256, so it grants nothing", path, number)
        names[digest] = match[1]
    return names


async def serve_http(
    raft: Raft[Seats], admin: App, settings: uvicorn.Config, stopping: asyncio.Event
) -> None:
    web = uvicorn.Server(settings)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(web.serve())
        leading = tasks.create_task(raft.run_on_leader(partial(lead, raft), interval=0.5))
        await stopping.wait()
        leading.cancel()
        admin.close()  # This ends the streams of open dashboards.
        web.should_exit = True  # uvicorn closes its port, and finishes the open requests.


def main(name: str, port: int) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    members, fsm, rights = json.loads(os.environ["MEMBERS"]), Seats(), AccessList.load("tokens")
    callers = read_callers(os.environ["CALLERS"]) if "CALLERS" in os.environ else None
    host = members[name].rpartition(":")[0]
    # Without a secret, allow plain text only for a trial on one machine.
    tls: Tls | Literal[False] | None = False if host == "127.0.0.1" else None
    if "SECRET_FILE" in os.environ:
        secret = Path(os.environ["SECRET_FILE"]).read_text("utf-8-sig")
        tls = Tls.from_secret(secret, hosts=[host])

    def open_member() -> Raft[Seats]:
        config = Config(trailing_logs=1_000_000)
        return Raft.open(
            f"data/{name}", id=name, address=members[name], fsm=fsm, bootstrap=members, config=config, tls=tls
        )

    async def serve(raft: Raft[Seats], stopping: asyncio.Event) -> None:
        app, admin = create_app(raft, rights, callers), App(raft, fsm, guard=Authorizer(rights=rights))
        app.mount("/raft", admin)
        settings = uvicorn.Config(app, host=os.environ.get("LISTEN", "127.0.0.1"), port=port)
        if tls:
            with NamedTemporaryFile(buffering=0) as pem:  # uvicorn reads a certificate only from a file.
                pem.write(tls.certificate + tls.private_key)
                settings.ssl_certfile = pem.name
                settings.load()
        await serve_http(raft, admin, settings, stopping)

    run(open_member, serve)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
