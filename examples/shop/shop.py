"""A shop in FastAPI with its orders in SQLite. See docs/how-to/change-a-class.md."""

import json
import os

from fastapi import FastAPI, HTTPException
from release1 import Shop  # To deploy the second release, import it from release2.

import pyraft

ID, MEMBERS = os.environ["MEMBER_ID"], json.loads(os.environ["MEMBERS"])
client = pyraft.embed(os.environ["DATA"], id=ID, members=MEMBERS, fsm=Shop, timeout=30)
app = FastAPI()


@app.post("/orders")
async def place(units: int):
    try:
        return await client.call(Shop.place, units)
    except ValueError as error:
        raise HTTPException(422, str(error)) from error


@app.get("/orders")
async def orders():
    return await client.call(Shop.orders)
