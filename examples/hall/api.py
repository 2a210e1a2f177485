"""What the web service and the state machine exchange. All releases share it."""

from pydantic import BaseModel, Field

import tercet


class Order(BaseModel):
    """A request to hold a seat."""

    seat: str = Field(pattern=r"^[A-Z][0-9]{1,2}$")
    buyer: str = Field(min_length=1, max_length=100)
    hold_seconds: float = Field(default=900, gt=0, le=3600)


class Ticket(BaseModel):
    """A seat that is held or paid. It is also the event of a payment."""

    seat: str
    buyer: str
    cents: int
    paid: bool


class SeatTaken(tercet.Rejected):
    """Someone holds the seat, or has paid for it."""


class NotHeld(tercet.Rejected):
    """The buyer does not hold the seat: the hold has expired, or is already paid."""
