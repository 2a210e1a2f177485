"""Compare the health that the tools report with the truth, while faults last.

The drill adds random network faults to those that are active, and waits until all of them have been stable
for ``STABLE_TIMEOUTS``. It then fetches the members' reports as ``tercet top`` does, and passes them to the
real ``assess``: all together, as ``tercet top`` does, and those of each member alone, as its console and its
metrics do. Each statement must be true:

- If one states that the cluster tolerates N failures, the drill kills N voters, and a write must succeed.
- If one states that writes are unavailable, a write must fail.

A run can kill only one set of voters, so the drill chooses those that the faults affect least.
"""

from __future__ import annotations

import itertools
import random
from collections import Counter
from contextlib import suppress
from typing import Final

import trio

from tercet.core import rpc_errors
from tercet.core.errors import TercetError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.core.wire.proto.cluster_health_pb2 import MemberReport, ReportsRequest, ReportsResponse
from tercet.net.common import cluster_health
from tercet.net.common.cluster_health import Health, State
from tercet.net.world import World

from ..cluster import Cluster
from ..common.objects import Component, ObjectId
from ..common.violation import Checker, Violation
from ..engine.seeds import stream
from .catalog import Fault
from .nemesis import Nemesis

#: Peer timeouts for which the faults are stable before the check. A dead connection lasts for up to 4.
STABLE_TIMEOUTS: Final = 6
#: Peer timeouts in which a write must succeed: several elections, and the slowest disk of a lasting fault.
_WRITE_TIMEOUTS: Final = 30
_REQUEST_TIMEOUTS: Final = 3  # for one request; a member needs up to 2 to gather reports
#: A statement can be overtaken by an election. It is false if a write contradicts it this often in a row.
_CONTRADICTIONS_MIN: Final = 3
_HOST: Final = "probe"
_TOP: Final = "tercet top"
_PROPERTY: Final = "true health"
_UNUSED_KEY: Final = b"\0probe"
#: A write that changes nothing, so that the workload's history stays complete. Every alarm rejects it.
_WRITE: Final = rpc.TxnRequest(
    compare=[rpc.Compare(key=_UNUSED_KEY, target=rpc.Compare.VERSION, result=rpc.Compare.GREATER, version=0)],
    success=[rpc.RequestOp(request_put=rpc.PutRequest(key=_UNUSED_KEY))],
)


async def health_drill(cluster: Cluster, nemesis: Nemesis) -> Violation | None:
    """Run the drill, and return a violation if a statement is false. The caller heals the faults afterward.

    All members must be voters, and no other fault may begin or end meanwhile.
    """
    drill = _Drill(cluster, nemesis)
    await cluster.sim.start(_HOST, drill.run).done.wait()
    if not drill.false_statement:
        return None
    # A statement about health follows from the links between the members, and from who leads.
    objects = (ObjectId.component(Component.PEERS), ObjectId.component(Component.ELECTION))
    return Violation(Checker.DRIVER, _PROPERTY, drill.false_statement, "", cluster.sim.now, objects=objects)


def _generate_faults(rng: random.Random, members: tuple[str, ...]) -> list[Fault]:
    """Return no fault, a fault of one member's links, or cuts of random links."""
    kind = rng.choice(("none", "isolate", "bridge", "no-appends", "one-way", "one-way"))
    if kind == "one-way":
        links = list(itertools.combinations(members, 2))
        cut = rng.sample(links, rng.randint(1, len(links)))
        directions = [tuple(rng.sample(link, 2)) for link in cut]
        return [Fault(0, kind, targets=direction) for direction in directions]
    if kind == "none":
        return []
    return [Fault(0, kind, targets=(rng.choice(members),))]


class _Drill:
    """The program of one drill."""

    def __init__(self, cluster: Cluster, nemesis: Nemesis) -> None:
        #: Describes the false statement; "" if there is none.
        self.false_statement = ""
        self._cluster = cluster
        self._sim = cluster.sim
        self._nemesis = nemesis
        self._rng = stream(cluster.sim.seed, "health")
        self._faults = _generate_faults(self._rng, cluster.names)
        self._peer_timeout = max(replica.limits.peer_timeout for replica in cluster.replicas.values())
        self._has_seen_no_space = False  # a member has rejected a write with NOSPACE

    async def run(self, world: World) -> None:
        """Add the faults, wait until they are stable, and check the reported health against real writes."""
        for fault in self._faults:
            self._nemesis.begin(fault)
        # Keep writing, because a member can only be seen to fall behind while the log grows.
        stable_at = self._sim.now + STABLE_TIMEOUTS * self._peer_timeout
        while self._sim.now < stable_at:
            await self._try_write(self._peer_timeout / 2)
            await world.clock.sleep(self._peer_timeout / 2)
        statements = await self._fetch_statements()
        self.false_statement = await self._find_false_outage(statements)
        if not self.false_statement:
            self.false_statement = await self._find_false_tolerance(world, statements)

    async def _find_false_outage(self, statements: dict[str, Health]) -> str:
        """Return a description of an observer that reports an outage although writes succeed, or "".

        An election can end an outage just after it was reported. So the report counts as false only if the
        same observer makes it before and after each of ``_CONTRADICTIONS_MIN`` successful writes.
        """
        observers = _observers_reporting_outage(statements)
        for _ in range(_CONTRADICTIONS_MIN):
            if not observers or not await self._try_write(_REQUEST_TIMEOUTS * self._peer_timeout):
                return ""
            statements = await self._fetch_statements()
            still_reporting = _observers_reporting_outage(statements)
            observers = [observer for observer in still_reporting if observer in observers]
        if not observers:
            return ""
        return f'{observers[0]} reports "{statements[observers[0]].summary}", but writes succeed'

    async def _find_false_tolerance(self, world: World, statements: dict[str, Health]) -> str:
        """Kill as many voters as any observer claims that the cluster tolerates, and try to write.

        Return a description of that claim if no write succeeds in time, and otherwise "".
        """
        observer, health = max(statements.items(), key=lambda item: item[1].tolerated_failures)
        if not health.accepts_writes:
            return ""
        had_seen_no_space = self._has_seen_no_space
        victims = self._least_affected_members()[: health.tolerated_failures]
        for name in victims:
            self._nemesis.begin(Fault(0, "kill", targets=(name,)))
        seconds = _WRITE_TIMEOUTS * self._peer_timeout
        deadline = self._sim.now + seconds
        while self._sim.now < deadline:
            if await self._try_write(_REQUEST_TIMEOUTS * self._peer_timeout):
                return ""
            # Disks that have filled up after the statement do not make the statement false.
            if self._has_seen_no_space and not had_seen_no_space:
                return ""
            await world.clock.sleep(self._peer_timeout / 2)
        loss = f" after the loss of {', '.join(victims)}" if victims else ""
        return f'{observer} reports "{health.summary}", but no write succeeded within {seconds:g} s{loss}'

    def _least_affected_members(self) -> list[str]:
        """Return the working members: those with the fewest faulty links first, and among them the leader."""
        faulty_links = Counter(itertools.chain.from_iterable(self._sim.network.blocked_links()))
        # The fault no-appends blocks no link, but affects all links of its target.
        for fault in self._faults:
            if fault.kind == "no-appends":
                faulty_links[fault.targets[0]] += len(self._cluster.names)
        names = self._cluster.names
        working = [name for name in names if self._sim.running(name) and not self._sim.host(name).paused]
        # The sort is stable, so this breaks ties at random.
        self._rng.shuffle(working)
        leader = self._cluster.leader()
        return sorted(working, key=lambda name: (faulty_links[name], name != leader))

    async def _fetch_statements(self) -> dict[str, Health]:
        """Return the health according to ``tercet top`` and to each member that responds."""
        reports: dict[str, list[MemberReport]] = {}
        timeout = _REQUEST_TIMEOUTS * self._peer_timeout

        async def fetch(name: str) -> None:
            async with self._cluster.client(_HOST, (self._cluster.client_url(name),), timeout) as client:
                with suppress(TercetError):
                    path = "/tercetpb.ClusterHealth/Reports"
                    response = await client.call(path, ReportsRequest(), ReportsResponse.FromString)
                    reports[name] = list(response.reports)

        async with trio.open_nursery() as nursery:
            for name in self._cluster.names:
                nursery.start_soon(fetch, name)
        views = {_TOP: list(itertools.chain.from_iterable(reports.values()))}
        views |= {f"the console of {name}": reports[name] for name in sorted(reports)}
        members = self._cluster.member_ids()
        # Look ``assess`` up in its module, where a planted bug may have replaced it.
        return {observer: cluster_health.assess(members, members, view) for observer, view in views.items()}

    async def _try_write(self, seconds: float) -> bool:
        """Send a write to every member, and return whether one of them succeeds within ``seconds``."""
        has_succeeded = False

        async def write(url: str) -> None:
            """Write through one member. The first success cancels the other writes."""
            nonlocal has_succeeded
            async with self._cluster.client(_HOST, (url,), seconds) as client:
                try:
                    await client.call("/etcdserverpb.KV/Txn", _WRITE, rpc.TxnResponse.FromString)
                except TercetError as error:
                    if isinstance(error, rpc_errors.DatabaseFull):
                        self._has_seen_no_space = True
                else:
                    has_succeeded = True
                    nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            for url in self._cluster.endpoints:
                nursery.start_soon(write, url)
        return has_succeeded


def _observers_reporting_outage(statements: dict[str, Health]) -> list[str]:
    """Return the observers that state that writes are unavailable.

    OUT_OF_REACH counts as such a statement only for ``tercet top``, which here reaches every running member.
    """
    return [
        observer
        for observer, health in statements.items()
        if not health.accepts_writes
        and health.state is not State.SLOW
        and (health.state is not State.OUT_OF_REACH or observer == _TOP)
    ]
