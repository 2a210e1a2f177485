"""Feature flags in each web worker's memory: ``uvicorn --app-dir examples --factory flags:create_app``."""

import zlib
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Depends, FastAPI, Path, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field

import tercet

MAX_AGE = 2  # seconds; after this time, no worker responds with a flag's old value


class Flag(BaseModel):
    """The share of the users that get a feature."""

    percent: int = Field(ge=0, le=100)


class Flags(tercet.StateMachine):
    """The flags by name. Workers read them through a mirror, so the class needs no query."""

    flags: tercet.Table[str, Flag]

    @tercet.command
    def put(self, name: str, flag: Flag) -> None:
        self.flags[name] = flag

    @tercet.command
    def delete(self, name: str) -> None:
        self.flags.pop(name, None)


def is_enabled(flags: tercet.TableState[str, Flag], name: str, user: str) -> bool:
    """Return whether a user gets a feature. All workers agree, and a higher share only adds users."""
    flag = flags.get(name)
    return flag is not None and zlib.crc32(f"{name}/{user}".encode()) % 100 < flag.percent


async def get_db(request: Request) -> tercet.Client:
    """Return the client that all requests of this worker share."""
    db: tercet.Client = request.state.db
    return db


async def get_mirror(request: Request) -> tercet.Mirror[str, Flag]:
    """Return this worker's copy of the flags."""
    mirror: tercet.Mirror[str, Flag] = request.state.mirror
    return mirror


Db = Annotated[tercet.Client, Depends(get_db)]
FlagMirror = Annotated[tercet.Mirror[str, Flag], Depends(get_mirror)]
Name = Annotated[str, Path(pattern=r"^[a-z0-9-]{1,64}$")]


def create_app() -> FastAPI:
    """Create the service. Any number of workers can run, on any hosts."""

    @tercet.lifespan
    async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, object]]:
        async with tercet.connect() as db, db.mirror(Flags.flags, max_age=MAX_AGE) as mirror:
            yield {"db": db, "mirror": mirror}

    app = FastAPI(lifespan=lifespan)

    @app.get("/flags/{name}/users/{user}")
    async def evaluate(name: Name, user: str, mirror: FlagMirror) -> bool:
        return is_enabled(mirror.current(), name, user)  # sends no request to the cluster

    @app.get("/flags")
    async def list_flags(mirror: FlagMirror) -> dict[str, Flag]:
        return dict(await mirror.latest())  # an operator sees a change that another worker has just stored

    @app.put("/flags/{name}", status_code=204)
    async def put_flag(name: Name, flag: Flag, db: Db) -> None:
        await db.call(Flags.put, name, flag)

    @app.delete("/flags/{name}", status_code=204)
    async def delete_flag(name: Name, db: Db) -> None:
        await db.call(Flags.delete, name)

    @app.exception_handler(tercet.Unavailable)
    @app.exception_handler(tercet.OutcomeUnknown)
    async def unavailable(_: Request, error: tercet.TercetError) -> JSONResponse:
        return JSONResponse({"detail": str(error)}, 503)  # the load balancer tries another worker

    return app
