"""Testing user state machines with the simulation API."""

from __future__ import annotations

import random

import pytest

import tercet
from tercet.sim.testbed.world import SimulatedWorld
from tercet.sim.world import user_code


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
        """Store a random number."""
        self.luck = random.randrange(1 << 30)
        return self.luck

    @tercet.query
    def drawn(self) -> int:
        """Return the last random number."""
        return self.luck

    @tercet.command
    def spin(self) -> None:
        """Never return."""
        while True:
            self.luck ^= 1


async def buy(buyer: str) -> int:
    async with tercet.connect() as db:
        return await db.call(Tickets.buy, buyer)


@pytest.mark.nightly
@tercet.simulate(members=3, clients=2, faults="crash,pause", machines=[Tickets], seeds=4)
async def test_retried_purchase_returns_same_ticket(world: SimulatedWorld) -> None:
    async def buy_with_retry(buyer: str) -> int:
        while True:
            try:
                return await buy(buyer)
            except (tercet.OutcomeUnknown, tercet.Unreachable):
                world.note("retrying")

    numbers = await world.run_clients(buy_with_retry, "ann")
    assert numbers == [0, 0]


@pytest.mark.costly
@tercet.simulate(members=3, machines=[Tickets], faults="none", seeds=1)
async def test_result_of_a_random_command_survives_its_leader(world: SimulatedWorld) -> None:
    async with tercet.connect() as db:
        drawn = await db.call(Tickets.raffle)
    assert world.leader is not None
    world.crash(world.leader)
    async with tercet.connect(timeout=30) as db:
        assert await db.call(Tickets.drawn) == drawn


@pytest.mark.costly
def test_a_runaway_command_fails_the_test_with_its_name_and_stack(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(user_code, "CPU_SECONDS", 0.2)

    async def spin() -> None:
        async with tercet.connect() as db:
            await db.call(Tickets.spin)

    @tercet.simulate(members=3, clients=1, machines=[Tickets], seeds=4)
    async def test(world: SimulatedWorld) -> None:
        await world.run_clients(spin)

    with pytest.raises(user_code.RunawayCall, match=r"(?s)tickets.spin has not .* in spin"):
        test()
