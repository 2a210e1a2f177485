"""A web application whose requests call through several of its workers.

It appends its events to the file ``$EVENTS``: "ready NODE PID", and "start CHAIN PID" and "end CHAIN PID" for
each task of a chain.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.routing import Route

import tercet

#: Long enough that a busy host fails no call for lack of time.
TIMEOUT = 60


def record(event: str, name: str) -> None:
    with open(os.environ["EVENTS"], "a") as file:
        file.write(f"{event} {name} {os.getpid()}\n")


class Worker:
    def __init__(self, db: Any) -> None:
        self._db = db

    @tercet.remote
    async def extend(self, chain: str, keys: list[str]) -> None:
        """Call through the workers with these keys, and wait until cancelled."""
        record("start", chain)
        try:
            if keys:
                await self._db.at(keys[0]).call(Worker.extend, chain, keys[1:])
            await asyncio.Future()
        finally:
            record("end", chain)

    @tercet.remote
    async def nap(self) -> None:
        await asyncio.sleep(0.3)


async def open_chain(request: Request) -> StreamingResponse:
    async def lines() -> AsyncIterator[str]:
        try:
            await Worker(request.state.db).extend(request.path_params["chain"], _keys(request))
        except tercet.TercetError as error:
            yield f"{type(error).__name__}: {error}\n"

    return StreamingResponse(lines())


async def call_forever(request: Request) -> StreamingResponse:
    """Keep short calls to each of the workers open, and send a line for each round."""
    keys = _keys(request) * 20  # so many that this worker soon dials the members of the others

    async def lines() -> AsyncIterator[str]:
        while True:
            calls = [request.state.db.at(key).call(Worker.nap) for key in keys]
            errors = list(filter(None, await asyncio.gather(*calls, return_exceptions=True)))
            yield f"failed: {errors}\n" if errors else "returned\n"

    return StreamingResponse(lines())


def _keys(request: Request) -> list[str]:
    return request.query_params["keys"].split(",")


@tercet.lifespan
async def lifespan(app: Starlette) -> AsyncIterator[dict[str, Any]]:
    async with tercet.connect(timeout=TIMEOUT) as db, db.serve(Worker(db)):
        record("ready", os.environ["NODE"])
        yield {"db": db}


app = Starlette(
    routes=[Route("/chain/{chain}", open_chain), Route("/calls", call_forever)], lifespan=lifespan
)
