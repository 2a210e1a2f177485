"""The state machine of the samples ``values-*``, and the client that fills it: ``profiles.py ENDPOINT``.

The client then serves instances until it is killed.
The released build runs this file too, so it imports nothing from the tests.
"""

import sys
from contextlib import suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import NotRequired, TypedDict

import msgspec
import pydantic
import trio

import tercet


class Display(msgspec.Struct):
    theme: str = "light"
    scale: int = 100


class Page(msgspec.Struct, omit_defaults=True):
    """Neither a field nor a timer accepts this class, so only an idempotency key stores it."""

    number: int = 1
    size: int = 20


@dataclass
class Contact:
    email: str
    language: str = "en"
    topics: list[str] = field(default_factory=list)


class Plan(pydantic.BaseModel):
    tier: str
    seats: int = 1
    coupon: str | None = None


class Address(TypedDict):
    city: str
    street: NotRequired[str]


@dataclass
class Profile:
    display: Display
    contact: Contact
    plan: Plan
    address: Address


class Declined(tercet.Rejected):
    pass


class Session:
    @tercet.remote
    async def ping(self) -> None: ...


class Profiles(tercet.StateMachine):
    online: tercet.Table[str, int] = tercet.presence(Session)
    displays: tercet.Table[str, Display]
    contacts: tercet.Table[str, Contact]
    plans: tercet.Table[str, Plan]
    addresses: tercet.Table[str, Address]
    is_closed: bool = False

    @tercet.command
    def put(self, name: str, display: Display, contact: Contact, plan: Plan, address: Address) -> Profile:
        if self.is_closed:  # a timer therefore stays stored, and fires soon after the opening
            raise RuntimeError("closed")
        self.displays[name] = display
        self.contacts[name] = contact
        self.plans[name] = plan
        self.addresses[name] = address
        return Profile(display, contact, plan, address)

    @tercet.command
    def put_later(self, name: str, display: Display, contact: Contact, plan: Plan, address: Address) -> None:
        self.set_timer(name, 0, self.put, name, plan=plan, address=address, contact=contact, display=display)

    @tercet.command
    def turn(self, page: Page) -> Page:
        if self.is_closed:
            raise RuntimeError("closed")
        return Page(page.number + 1, page.size)

    @tercet.command
    def pay(self) -> None:
        if self.is_closed:
            raise RuntimeError("closed")
        raise Declined(Decimal("1.10"))

    @tercet.command
    def set_closed(self, is_closed: bool) -> None:
        self.is_closed = is_closed

    @tercet.query
    def read(self) -> dict[str, Profile]:
        return {
            name: Profile(display, self.contacts[name], self.plans[name], self.addresses[name])
            for name, display in self.displays.items()
        }

    @tercet.query
    def online_names(self) -> list[str]:
        return list(self.online)


#: Each value leaves out an attribute.
VALUES = (Display(scale=150), Contact("ann@example.com"), Plan(tier="team"), Address(city="Oslo"))


async def fill_and_serve(endpoint: str) -> None:
    async with tercet.connect(endpoint, timeout=60) as db:
        await db.call(Profiles.put, "typed row", *VALUES, idempotency_key="typed")
        await db.call(Profiles.turn, Page(), idempotency_key="page")
        with suppress(Declined):
            await db.call(Profiles.pay, idempotency_key="declined")
        await db.call(Profiles.set_closed, True)
        await db.call(Profiles.put_later, "typed timer", *VALUES)
        async with db.serve(Session(), ttl=3600), db.serve(Session(), "ann", ttl=3600):
            await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(fill_and_serve, sys.argv[1])
