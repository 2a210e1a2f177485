"""How often a peer is dialled that cannot be kept, in virtual time."""

from __future__ import annotations

import trio

from tercet.core.wire.peer import HelloAck, encode
from tercet.net.peers.channel import Identity
from tercet.net.peers.transport import Peers
from tercet.sim.world.world import SimWorld


def test_who_greets_and_hangs_up_at_once_is_dialled_once_a_second() -> None:
    """As a member does that finds our messages wrong, and whoever steadily restarts."""
    sim, dialled = SimWorld(1, ()), list[float]()

    async def main() -> None:
        listener = await sim.world_for("b").net.listen("b", 2380)

        async def greet_and_hang_up() -> None:
            while True:
                connection = await listener.accept()
                dialled.append(sim.now)
                await connection.receive(1000)
                await connection.send_all(encode(HelloAck(2)))
                connection.close()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(greet_and_hang_up)
            nursery.start_soon(Peers(sim.world_for("a"), Identity(7, 1), {2: ("http://b:2380",)}).run)
            await sim.sleep(20)
            nursery.cancel_scope.cancel()

    sim.run(main)
    assert 20 <= len(dialled) <= 50
    told = [line[2] for line in sim.host("a").lines if line[1] == "warn"]
    assert len(told) <= 2 * len(dialled)
    assert "cannot reach peer" in told
