"""The faults of a call, as a client and a member see them."""

from random import Random

import trio

from tercet.jepsen_like.workloads.clients.faulty_proxy import CallFault, open_proxy
from tercet.net.client.connect import connect
from tercet.sim.run import ClientContext, Setup, run_simulation


class LatePut:
    """Reads a key after a put that the client has retried, and again after another put and a pause."""

    operations = 0

    def __init__(self) -> None:
        self.seen: list[tuple[str, int]] = []

    async def client(self, context: ClientContext) -> None:
        async with (
            open_proxy(context.world, Random(1), context.report_fault) as proxy,
            connect(context.endpoints, world=proxy.world) as db,
        ):
            with proxy.failing_calls(["Put"], [CallFault.LATE]):
                await db.put("key", "first", idempotent=True)
            self.seen += [(row.value, row.version) for row in await db.range(prefix="key")]
            await db.put("key", "second")
            await context.world.clock.sleep(2)
            self.seen += [(row.value, row.version) for row in await db.range(prefix="key")]


def test_late_request_is_applied_after_its_retry_and_a_later_write() -> None:
    workload = LatePut()
    result = run_simulation(Setup(1, workload, nodes=1, seconds=0.1, clients=1))
    assert not result.violations
    assert workload.seen == [("first", 1), ("first", 3)]


class OutageDuringDial:
    """Takes the proxy offline while it connects to a member."""

    operations = 0
    open_connections: int | None = None

    async def client(self, context: ClientContext) -> None:
        host, _, port = context.endpoints[0].rpartition(":")
        async with (
            open_proxy(context.world, Random(1), context.report_fault) as proxy,
            trio.open_nursery() as dials,
        ):
            dials.start_soon(proxy.connect, host.removeprefix("http://"), int(port))
            while not proxy.dialed:
                await trio.lowlevel.checkpoint()
            with proxy.offline():
                await context.world.clock.sleep(1)
                self.open_connections = len(proxy._links)


def test_dial_in_progress_does_not_survive_the_start_of_an_outage() -> None:
    workload = OutageDuringDial()
    assert not run_simulation(Setup(1, workload, nodes=1, seconds=0.1, clients=1)).violations
    assert workload.open_connections == 0
