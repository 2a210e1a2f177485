"""A simulation of clients that compete for one lock under pauses, partitions and clock drift.

Each holder writes to a store every 50 ms with its fencing token. Two invariants are checked in true time:

- A holder stops before the next one starts. The exception is a paused holder, which may write once more at
  the instant it resumes. That cannot be prevented, and is the reason for fencing tokens.
- The store rejects a token lower than one it has seen, so such a write has no effect.

To run many schedules: ``python -m tests.support.net.client.fencing FIRST LAST``.
"""

from __future__ import annotations

import sys
from typing import Final

import trio

import tercet
from tercet.net.world import World
from tercet.sim.engine.seeds import stream
from tercet.sim.simulation import Simulation
from tercet.sim.world.link import Link

from tests.support.simulated_cluster import run_checked

__all__ = ["Competition", "compete"]

CLIENTS: Final = ("a", "b", "c")
TTL: Final = 2
SECONDS: Final = 12.0


class Competition:
    """One schedule, determined by its seed."""

    def __init__(self, seed: int) -> None:
        self.simulation = Simulation(seed, members=1)
        self.sim = self.simulation.sim
        self.cluster = self.simulation.cluster
        self.rng = stream(seed, "competition")
        self.problems: list[str] = []
        self.holders: list[int] = []  # the fencing token of every holder
        self.rejected = 0
        self._resumed_at: dict[str, float] = {}

    def run(self) -> Competition:
        """Run the schedule. ``problems`` then lists the invariant violations."""
        run_checked(self.simulation, self._main)
        return self

    async def _main(self) -> None:
        for name in CLIENTS:
            self.sim.start(name, self._client)
            latency = self.rng.choice((0, 50_000_000, 150_000_000))  # ns; more latency puts more in flight
            for link in self._links(name):
                link.extra_latency = latency
        async with trio.open_nursery() as nursery:
            for name in CLIENTS:
                nursery.start_soon(self._inject_faults, name)

    async def _client(self, world: World) -> None:
        while True:
            try:
                async with tercet.connect(*self.cluster.endpoints) as db:
                    await self._hold(db, world)
            except tercet.TercetError:
                await world.clock.sleep(0.1)

    async def _hold(self, db: tercet.Client, world: World) -> None:
        while True:
            async with db.lock("l", ttl=TTL) as held:
                self.holders.append(held.revision)
                for _ in range(self.rng.randrange(80)):
                    self._write(world.name, held.revision)
                    await world.clock.sleep(0.05)

    def _write(self, name: str, token: int) -> None:
        newest = max(self.holders)
        if token >= newest:
            return
        self.rejected += 1
        if self.sim.now - self._resumed_at.get(name, -1.0) > 0.001:
            self.problems.append(f"{self.sim.now:.3f} s: {name} wrote with token {token} after {newest}")

    async def _inject_faults(self, name: str) -> None:
        """Inject one fault after another into one client until the run ends."""
        sim, rng = self.sim, self.rng
        while sim.now < SECONDS:
            await sim.sleep(rng.random() * 4)
            length = rng.random() * 2 * TTL
            fault = rng.choice(("pause", "clock", "cut", "deaf", "mute", "clog"))
            if fault == "pause":
                sim.pause(name)
                await sim.sleep(length)
                sim.resume(name)
                self._resumed_at[name] = sim.now
            elif fault == "clock":
                sim.host(name).clock.set_rate(rng.randrange(920_000, 1_200_000))
            else:
                both = self._links(name)
                links = {"mute": both[:1], "deaf": both[1:]}.get(fault, both)
                await self._disrupt(links, length, hold_back=fault == "clog")

    def _links(self, name: str) -> list[Link]:
        network = self.sim.network
        return network.links([name], ["n1"]) + network.links(["n1"], [name])

    async def _disrupt(self, links: list[Link], length: float, *, hold_back: bool) -> None:
        """Drop the traffic on ``links``, or hold it back and deliver it in one burst."""
        for link in links:
            if hold_back:
                link.clogged += 1
            else:
                link.cut += 1
        await self.sim.sleep(length)
        for link in links:
            if hold_back:
                link.release()
            else:
                link.cut -= 1


def compete(seed: int) -> Competition:
    """Run the schedule of ``seed``."""
    return Competition(seed).run()


if __name__ == "__main__":
    first, last = (int(argument) for argument in sys.argv[1:])
    holders = rejected = 0
    for number in range(first, last + 1):
        result = compete(number)
        holders += len(result.holders)
        rejected += result.rejected
        if result.problems:
            sys.exit(f"seed {number}: {result.problems[0]}")
    print(f"{last - first + 1} schedules, {holders} holders, {rejected} stale writes rejected, no violations")
