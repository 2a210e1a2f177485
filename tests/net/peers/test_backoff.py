"""Tests for reconnect backoff, in virtual time."""

from __future__ import annotations

import trio

from tercet.core.wire.peer import HelloAck, encode
from tercet.net.connections.channel import Identity
from tercet.net.peers.transport import Peers
from tercet.sim.world.world import SimWorld

from tests.support.net.idle_replica import NoServer, idle_replica


def test_peer_that_closes_after_the_handshake_is_redialed_with_backoff() -> None:
    """This happens with a member that rejects the messages or is in a crash loop."""
    sim, dialed = SimWorld(1, ()), list[float]()

    async def main() -> None:
        listener = await sim.world_for("b").net.listen("b", 2380)

        async def accept_and_close() -> None:
            while True:
                connection = await listener.accept()
                dialed.append(sim.now)
                await connection.receive(1000)
                await connection.send_all(encode(HelloAck(2)))
                connection.close()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(accept_and_close)
            nursery.start_soon(
                Peers(
                    sim.world_for("a"),
                    idle_replica(sim.world_for("a"), Identity(7, 1)),
                    {2: ("http://b:2380",)},
                ).run,
                NoServer(),
            )
            await sim.sleep(20)
            nursery.cancel_scope.cancel()

    sim.run(main)
    assert 20 <= len(dialed) <= 50
    warnings = [line[2] for line in sim.host("a").lines if line[1] == "warn"]
    assert len(warnings) <= 2 * len(dialed)
    assert "cannot reach peer" in warnings
