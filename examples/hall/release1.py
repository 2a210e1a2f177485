"""Release 1: hold a seat, and pay for it before the hold expires."""

from itertools import islice

from pydantic import BaseModel, Field

import tercet

from .api import NotHeld, Order, SeatTaken, Ticket


class Booking(BaseModel):
    """What the cluster stores for a seat."""

    buyer: str
    price: float = Field(ge=0)
    paid: bool = False

    def ticket(self, seat: str) -> Ticket:
        """Return what callers see of this booking."""
        return Ticket(seat=seat, buyer=self.buyer, cents=round(self.price * 100), paid=self.paid)


class Hall(tercet.StateMachine):
    """Sells each seat once."""

    bookings: tercet.Table[str, Booking]
    events = (Ticket,)

    @tercet.command
    def hold(self, order: Order) -> Ticket:
        """Reserve a free seat for a limited time."""
        if order.seat in self.bookings:
            raise SeatTaken(f"{order.seat} is taken")
        self.bookings[order.seat] = Booking(buyer=order.buyer, price=19.99)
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

    @tercet.query
    def tickets(self, first: str) -> list[Ticket]:
        """Return up to 100 tickets in the order of their seats, from the seat ``first``."""
        return [booking.ticket(seat) for seat, booking in islice(self.bookings.items(start=first), 100)]
