"""Testing user state machines with the simulation API."""

from __future__ import annotations

import random

import pytest

import tercet
from tercet.sim.checkers import runaway_calls
from tercet.sim.testbed.world import NotDeterministic, SimulatedWorld

_SOURCES = [random.randrange]  # evades the lint, which does not inspect containers


class Tickets(tercet.StateMachine):
    """Sells five tickets."""

    sold: dict[str, int]
    luck: int = 0

    @tercet.command
    def buy(self, buyer: str) -> int:
        """Sell a ticket and return its number."""
        if len(self.sold) == 5:
            raise tercet.Rejected("sold out")
        return self.sold.setdefault(buyer, len(self.sold))

    @tercet.command
    def raffle(self) -> int:
        """Generate a random number, which is nondeterministic."""
        self.luck = _SOURCES[0](1 << 30)
        return self.luck

    @tercet.command
    def spin(self) -> None:
        """Never return."""
        while True:
            self.luck ^= 1


async def buy(buyer: str) -> int:
    async with tercet.connect() as db:
        return await db.call(Tickets.buy, buyer)


@tercet.simulate(members=3, clients=2, faults="crash,pause", machines=[Tickets], seeds=4)
async def test_retried_purchase_returns_same_ticket(world: SimulatedWorld) -> None:
    async def buy_with_retry(buyer: str) -> int:
        while True:
            try:
                return await buy(buyer)
            except tercet.OutcomeUnknown:
                world.note("retrying")

    numbers = await world.run_clients(buy_with_retry, "ann")
    assert numbers == [0, 0]


def test_random_command_raises_not_deterministic() -> None:
    async def draw() -> int:
        async with tercet.connect() as db:
            return await db.call(Tickets.raffle)

    async def test(world: SimulatedWorld) -> None:
        await world.run_clients(draw)

    with pytest.raises(NotDeterministic, match=r"tickets.raffle with \[\] .* it uses randomness"):
        SimulatedWorld(1, members=3, clients=1, machines=[Tickets]).run(test)


def test_a_runaway_command_fails_the_test_with_its_entry_and_stack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runaway_calls, "CPU_SECONDS", 0.2)

    async def spin() -> None:
        async with tercet.connect() as db:
            await db.call(Tickets.spin)

    @tercet.simulate(members=3, clients=1, machines=[Tickets], seeds=4)
    async def test(world: SimulatedWorld) -> None:
        await world.run_clients(spin)

    with pytest.raises(runaway_calls.RunawayCall, match=r"(?s)tickets.spin \(entry \d+\) has not .* in spin"):
        test()
