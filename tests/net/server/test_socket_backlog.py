"""A member rejects the calls that have waited too long in the buffers of their connection."""

from __future__ import annotations

from contextlib import closing

import pytest

from tercet.core.rpc_errors import TOO_MANY_REQUESTS
from tercet.core.wire.grpc import frame_message
from tercet.core.wire.proto import rpc_pb2
from tercet.net.client.rpc.framing import ClientFraming
from tercet.net.common.deadlines import timeout_metadata
from tercet.sim.cluster import Cluster
from tercet.sim.faults.slow_work import dial
from tercet.sim.world.world import SimWorld

from tests.support.simulated_cluster import in_cluster

BURST = 40


def encode_puts(framing: ClientFraming, key: bytes, count: int, timeout: float) -> bytes:
    request = frame_message(rpc_pb2.PutRequest(key=key, value=bytes(256)).SerializeToString())
    for _ in range(count):
        framing.send(framing.open("/etcdserverpb.KV/Put", timeout_metadata(timeout)), request, end=True)
    return framing.take_output()


@pytest.mark.parametrize(
    ("count", "timeout", "has_waited", "rejected"),
    [
        pytest.param(BURST, 5, True, BURST, id="overdue"),
        pytest.param(BURST, 7, True, 0, id="long timeout"),
        pytest.param(BURST, float("inf"), True, 0, id="no timeout"),
        pytest.param(BURST, 5, False, 0, id="new burst"),
        pytest.param(1, 5, True, 0, id="client that does not read while idle"),
    ],
)
def test_puts_that_arrive_3_seconds_after_a_burst(
    count: int, timeout: float, has_waited: bool, rejected: int
) -> None:
    """Puts that have waited arrive before the client's acknowledgment of the member's PING."""

    async def test(sim: SimWorld, cluster: Cluster) -> None:
        async with cluster.client("c1") as client:
            await client.put(b"ready", b"")
            framing = ClientFraming("member")
            with closing(await dial(client.world, client.endpoints[0])) as connection:
                await connection.send_all(encode_puts(framing, b"first", BURST, timeout))
                await sim.sleep(3)
                responses = await connection.receive(1 << 20)
                if not has_waited:
                    framing.receive(responses)
                await connection.send_all(encode_puts(framing, b"second", count, timeout))
                await sim.sleep(0.5)
                responses = await connection.receive(1 << 20)
            assert responses.count(TOO_MANY_REQUESTS.message.encode()) == rejected
            assert sum(stored.version for stored in (await client.get(b"second")).kvs) == count - rejected

    in_cluster(test, members=1)
