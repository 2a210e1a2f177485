"""Release 3: add a note to each booking. That needs no version, so it can be rolled back."""

from itertools import islice
from typing import Any

from pydantic import BaseModel, Field

import tercet

from .api import NotHeld, Order, SeatTaken, Ticket


class Booking(BaseModel):
    """What the cluster stores for a seat."""

    buyer: str
    cents: int = Field(ge=0)
    paid: bool = False
    note: str = ""

    def ticket(self, seat: str) -> Ticket:
        """Return what callers see of this booking."""
        return Ticket(seat=seat, buyer=self.buyer, cents=self.cents, paid=self.paid)


class Hall(tercet.StateMachine, version=2):
    """Sells each seat once."""

    bookings: tercet.Table[str, Booking]
    events = (Ticket,)

    @tercet.convert(Booking, to_version=2)
    @staticmethod
    def to_cents(old: dict[str, Any]) -> dict[str, Any]:
        """Convert a booking that release 1 has stored."""
        return {"buyer": old["buyer"], "cents": round(old["price"] * 100), "paid": old["paid"]}

    @tercet.command
    def hold(self, order: Order) -> Ticket:
        """Reserve a free seat for a limited time."""
        if order.seat in self.bookings:
            raise SeatTaken(f"{order.seat} is taken")
        self.bookings[order.seat] = Booking(buyer=order.buyer, cents=1999)
        self.set_timer(order.seat, order.hold_seconds, self.expire, order.seat)
        return self.bookings[order.seat].ticket(order.seat)

    @tercet.command
    def expire(self, seat: str) -> None:
        """Free a seat that was not paid in time."""
        del self.bookings[seat]

    @tercet.command
    def pay(self, seat: str, buyer: str) -> Ticket:
        """Turn a hold into a sale, and announce it."""
        booking = self.bookings.get(seat)
        if booking is None or booking.buyer != buyer or booking.paid:
            raise NotHeld(f"{buyer} does not hold {seat}")
        booking.paid = True
        self.cancel_timer(seat)
        self.emit(booking.ticket(seat))
        return booking.ticket(seat)

    @tercet.command
    def annotate(self, seat: str, note: str) -> None:
        """Attach a note for the staff to a booking."""
        if seat not in self.bookings:
            raise tercet.Rejected(f"{seat} is free")
        self.bookings[seat].note = note

    @tercet.query
    def tickets(self, first: str) -> list[Ticket]:
        """Return up to 100 tickets in the order of their seats, from the seat ``first``."""
        return [booking.ticket(seat) for seat, booking in islice(self.bookings.items(start=first), 100)]
