"""The accounting system that receives the ledger's events. It has no authentication, so keep it on loopback."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from fastapi import FastAPI, HTTPException

SCHEMA = """
    CREATE TABLE IF NOT EXISTS events (position INTEGER PRIMARY KEY, id TEXT UNIQUE, event TEXT);
    CREATE TABLE IF NOT EXISTS fence AS SELECT 0 AS token;
"""


def create_app(path: Path = Path("books.db")) -> FastAPI:
    app = FastAPI()
    with closing(sqlite3.connect(path)) as db:
        db.executescript(SCHEMA)

    @app.post("/events")
    def store(token: int, batch: list[tuple[str, str]]) -> None:
        with (
            closing(sqlite3.connect(path)) as db,
            db,
        ):  # One transaction checks the token and stores the batch.
            if not db.execute("UPDATE fence SET token = ?1 WHERE token <= ?1", [token]).rowcount:
                raise HTTPException(409, "a higher token has been seen")
            db.executemany("INSERT OR IGNORE INTO events VALUES (NULL, ?, ?)", batch)

    @app.get("/events")
    def events() -> list[Any]:
        with closing(sqlite3.connect(path)) as db:
            return [
                json.loads(event) for (event,) in db.execute("SELECT event FROM events ORDER BY position")
            ]

    return app
