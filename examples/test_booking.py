"""The booking service: its state machine alone, and the whole service in the simulator."""

import ssl
from contextlib import suppress

import httpx
import pytest
import trio
import uvicorn
from booking import create_app
from hall import release1, release2, release3
from hall.api import NotHeld, Order, SeatTaken, Ticket

import tercet

TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # or httpx loads the system's certificates in every run


def test_unpaid_hold_expires_and_a_paid_one_stays() -> None:
    hall = release1.Hall()
    hall.hold(Order(seat="A1", buyer="ann"))
    hall.hold(Order(seat="A2", buyer="bob"))
    with pytest.raises(SeatTaken):
        hall.hold(Order(seat="A1", buyer="bob"))
    paid = hall.pay("A1", "ann")
    hall.advance_time(900)
    with pytest.raises(NotHeld):
        hall.pay("A2", "bob")
    assert hall.tickets("") == hall.emitted_events(Ticket) == [paid]


def test_price_becomes_cents() -> None:
    converted = release2.Hall.to_cents({"buyer": "ann", "price": 19.99, "paid": True})
    assert release2.Booking(**converted) == release2.Booking(buyer="ann", cents=1999, paid=True)


async def post(path: str, key: str, order: Order | None = None) -> int:
    """Repeat a request with the same key until it has a definite outcome, and return its status."""
    body, headers = order and order.model_dump(), {"Idempotency-Key": key}
    async with httpx.AsyncClient(base_url="http://web", verify=TLS, trust_env=False) as web:
        while True:
            with suppress(httpx.TransportError):
                if (status := (await web.post(path, json=body, headers=headers)).status_code) != 503:
                    return status
            await trio.sleep(0.5)


@tercet.simulate(members=3, machines=[release1.Hall], faults="crash,partition", seeds=3)
async def test_each_seat_is_sold_once_and_mailed_through_all_releases(world: tercet.SimulatedWorld) -> None:
    mailed: list[Ticket] = []
    sold: list[Ticket] = []

    async def send(ticket: Ticket) -> None:
        mailed.append(ticket)

    async def buy(seat: str, buyer: str) -> None:
        status = await post("/holds", f"hold/{seat}/{buyer}", Order(seat=seat, buyer=buyer))
        assert status in (200, 409)
        if status == 200:
            assert await post(f"/payments/{seat}?buyer={buyer}", f"pay/{seat}/{buyer}") == 200
            sold.append(Ticket(seat=seat, buyer=buyer, cents=1999, paid=True))

    world.host("web", lambda: uvicorn.run(create_app(send), host="0.0.0.0", port=80, log_config=None))
    assert await post("/holds", "unpaid", Order(seat="B1", buyer="cy", hold_seconds=3)) == 200
    for seat, release in {"A1": release2.Hall, "A2": release3.Hall, "A3": release2.Hall}.items():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.deploy, release)
            nursery.start_soon(buy, seat, "ann")
            nursery.start_soon(buy, seat, "bob")
    await world.wait_until_healed()
    await trio.sleep(10)  # the hold expires, and the lock of a killed mailer does too

    assert [ticket.seat for ticket in sold] == ["A1", "A2", "A3"]
    async with tercet.connect() as db:
        assert await db.call(release2.Hall.tickets, "") == sold
    assert list({ticket.seat: ticket for ticket in mailed}.values()) == sold  # a mail may be repeated
