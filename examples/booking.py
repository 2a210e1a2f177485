"""A FastAPI service that sells seats: ``uvicorn --app-dir examples --factory booking:create_app``."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Annotated

from fastapi import Depends, FastAPI, Header, Request
from fastapi.responses import JSONResponse
from hall.api import NotHeld, Order, SeatTaken, Ticket
from hall.release1 import Hall  # any release will do: these methods have the same signatures in all

import tercet

Send = Callable[[Ticket], Awaitable[None]]


async def print_mail(ticket: Ticket) -> None:
    """Stand in for a mail server."""
    print(f"mail to {ticket.buyer}: seat {ticket.seat} is yours", flush=True)


async def mail_tickets(db: tercet.Client, send: Send, _key: str, _held: tercet.LockHandle) -> None:
    """Send each paid ticket at least once. After an error, ``spread`` restarts it at the stored position."""
    async with db.subscribe(Hall, Ticket, name="mailer") as tickets:
        async for number, ticket in tickets:
            await send(ticket)
            await tickets.acknowledge(number)


async def get_db(request: Request) -> tercet.Client:
    """Return the client that all requests share."""
    db: tercet.Client = request.state.db
    return db


Db = Annotated[tercet.Client, Depends(get_db)]
Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=100)]


def create_app(send: Send = print_mail) -> FastAPI:
    """Create the service. It has no state of its own, so any number of instances can run."""

    @tercet.lifespan
    async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, tercet.Client]]:
        async with tercet.connect() as db, db.spread("mail", ["singleton"], mail_tickets, db, send):
            yield {"db": db}

    app = FastAPI(lifespan=lifespan)

    @app.post("/holds")
    async def hold(order: Order, key: Key, db: Db) -> Ticket:
        return await db.call(Hall.hold, order, idempotency_key=key)

    @app.post("/payments/{seat}")
    async def pay(seat: str, buyer: str, key: Key, db: Db) -> Ticket:
        return await db.call(Hall.pay, seat, buyer, idempotency_key=key)

    @app.get("/tickets")
    async def tickets(db: Db, first: str = "") -> list[Ticket]:
        return await db.call(Hall.tickets, first)

    @app.exception_handler(tercet.TercetError)
    async def explain(_: Request, error: tercet.TercetError) -> JSONResponse:
        match error:
            case SeatTaken() | NotHeld():
                status = 409
            case tercet.Unavailable() | tercet.OutcomeUnknown():
                status = 503  # the caller repeats its request with the same key
            case _:
                status = 500  # nothing was changed; for example, the key belongs to another request
        return JSONResponse({"detail": str(error)}, status)

    return app
