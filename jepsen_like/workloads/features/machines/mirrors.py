"""Change a table while several clients mirror it. ``mirror_reader`` checks each result.

The nemesis rarely delays a response to one client while the commands of another are acknowledged. So each
step of an iteration disturbs the connected mirrors through their proxies, and then waits until they have
caught up. In a run with a lasting fault, there are no steps, and the connected mirrors must be fresh again
within a bound, while the fault lasts.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from tercet.net.client.client import rpc_client_of
from tercet.net.client.connect import connect
from tercet.net.client.rpc.client import RpcClient
from tercet.net.statemachine.classes.definition import definition_of
from tercet.sim.cluster import Cluster
from tercet.sim.common.objects import ObjectId
from tercet.sim.faults.operator import LOGIN

from ...clients.faulty_proxy import CallFault, FaultyProxy
from ...progress import PROPERTY as PROGRESS
from ...workload import FEATURES, Workload, feature_workload
from ..base import FeatureClient, Indeterminate, run_feature
from ..client_group import ClientGroup, open_group
from .mirror_reader import SHELVES, Reader, Shelves

MIRRORS: Final = "mirrors"
_PROPERTY: Final = "consistent mirror"
_MAX_AGE: Final = 1.0
_WRITE_PAUSES_SECONDS: Final = (0.0, 0.3, 0.6, 0.9)
_POLL_SECONDS: Final = 0.1
#: A stall has a step of its own, and the client cannot end an outage.
_CALL_FAULTS: Final = [fault for fault in CallFault if fault not in (CallFault.STALL, CallFault.OUTAGE)]


class MirrorBounds(msgspec.Struct, frozen=True, kw_only=True):
    """The progress that connected mirrors must make while a fault lasts.

    Attributes:
        gap_seconds: The longest time in which ``current`` may only raise.
        max_age: Of the mirrors, in seconds.
        call_seconds: The timeout of their clients.
        faulty: The members that may serve no client. One mirror starts on the first, and one runs in it.
    """

    gap_seconds: float
    max_age: float
    call_seconds: float
    faulty: tuple[str, ...]


@feature_workload(
    MIRRORS,
    checks=_PROPERTY,
    gateway=False,
    options={"machines": (definition_of(Shelves),)},
    # The table has at most 15 rows, of about 20 bytes.
    knobs={
        "table_keys.changes_max": (1, 4, 4096),
        "table_keys.page_bytes": (1, 60, 256 << 10),
        "table_keys.page_keys": (2, 8),
    },
    summary=(
        "Each state of a mirror has existed, and is as new as `age`, `max_age` and `latest` promise. "
        "`changes` names exactly the changed keys. Responses are delayed or lost, and pages are tiny."
    ),
)
async def run_mirrors(feature: FeatureClient) -> None:
    """Check two connected mirrors, of which one has a prefix, and in the simulator an embedded one."""
    async with open_group(feature, size=2) as group:
        table = _MirroredTable(group, _MAX_AGE)
        for participant, has_prefix in zip(group.participants, (False, True), strict=True):
            group.start(table.connected_reader(participant.client, has_prefix=has_prefix).run)
        context = feature.context
        if any(map(context.running_replica, context.endpoints)):
            position = feature.rng.randrange(len(context.endpoints))
            group.start(context.run_embedded, table.read_embedded, LOGIN, position)
        await table.wait_until_delivered("the start", table.connected)
        steps = (_delay_responses, _delay_responses, _fail_calls, _go_offline, _stall)
        while True:
            step = feature.in_turn("steps", steps)
            await step(table, feature.rng.choice(group.participants).proxy)
            await table.wait_until_delivered("a fault of its connection", table.connected)
            if context.stop.is_set():
                break
        # Only now, because a fault of its member would have held up the steps.
        await table.wait_until_delivered("healing", table.embedded)


def lasting_mirrors(bounds: MirrorBounds, start_seconds: float, end_seconds: float) -> Workload:
    """Return the variant of the workload that checks ``bounds`` between these times of a run."""

    async def iteration(feature: FeatureClient) -> None:
        if feature.is_final:
            return
        with feature.clock.timeout(end_seconds):
            async with open_group(feature, size=0) as group:
                await _require_fresh_mirrors(group, bounds, feature.now + start_seconds)
        await feature.context.stop.wait()

    client = partial(run_feature, MIRRORS, iteration, gateway=False, checks=_PROPERTY)
    return replace(FEATURES[MIRRORS], client=client)


class _MirroredTable:
    """The readers of one iteration, and a writer that runs until the group closes."""

    def __init__(self, group: ClientGroup, max_age: float) -> None:
        self.group = group
        self.feature = group.feature
        self.connected: list[Reader] = []
        self.embedded: list[Reader] = []  # empty while its member is down
        self._max_age = max_age
        self._version = 0  # the highest one that has been acknowledged
        self.feature.involve(ObjectId.machine(definition_of(Shelves).name))
        group.start(self._write_repeatedly)

    def connected_reader(self, client: RpcClient, *, has_prefix: bool) -> Reader:
        """Return a new reader, which the caller must run."""
        name = "the mirror with a prefix" if has_prefix else "the mirror of all rows"
        reader = Reader(self.group, name, client, has_prefix=has_prefix, max_age=self._max_age)
        reader.note_acknowledged(self._version)
        self.connected.append(reader)
        return reader

    async def read_embedded(self, client: RpcClient) -> None:
        """Run a reader in the process of a member, until cancelled."""
        has_prefix = self.feature.rng.random() < 0.5
        reader = Reader(
            self.group, "the embedded mirror", client, has_prefix=has_prefix, max_age=self._max_age
        )
        reader.note_acknowledged(self._version)
        self.embedded.append(reader)
        try:
            await reader.run()
        finally:
            self.embedded.remove(reader)

    async def write(self, count: int) -> None:
        """Return when ``count`` further commands have been acknowledged."""
        for _ in range(count):
            await self.group.read_until("its command", self._write_once)

    async def _write_once(self) -> int:
        version: int = await self.feature.expect_ok("step", partial(self.feature.db.call, Shelves.step))
        self._version = max(self._version, version)
        for reader in (*self.connected, *self.embedded):
            reader.note_acknowledged(version)
        return version

    async def _write_repeatedly(self) -> None:
        """Keep writing, so that a mirror which is behind always has something to miss."""
        while True:
            with suppress(Indeterminate):
                await self._write_once()
            await self.feature.clock.sleep(self.feature.rng.choice(_WRITE_PAUSES_SECONDS))

    async def wait_until_delivered(self, event: str, readers: Collection[Reader]) -> None:
        """Wait until these readers have been fresh, and have got the commands so far from ``changes``."""
        version = self._version
        now = self.feature.now
        await self.group.until(
            f"fresh mirrors with version {version}, after {event}",
            lambda: all(reader.delivered >= version and reader.fresh_at >= now for reader in readers),
        )


# -- steps ----------------------------------------------------------------------------------------


async def _delay_responses(table: _MirroredTable, proxy: FaultyProxy) -> None:
    """Let commands be acknowledged between the member's response to a confirmation and its arrival."""
    feature = table.feature
    with proxy.delaying_responses():
        await feature.clock.sleep(_MAX_AGE / 2)  # a confirmation is due
        # The open long poll delivers the first change of each shelf, so only a second one can be missing.
        await table.write(2 * SHELVES)
        await feature.clock.sleep(feature.rng.choice((0.01, 1.2 * _MAX_AGE)))


async def _fail_calls(table: _MirroredTable, proxy: FaultyProxy) -> None:
    with proxy.failing_calls(("TableKeys",), table.feature.rng.sample(_CALL_FAULTS, 3)):
        await table.write(SHELVES)
        await table.feature.clock.sleep(_MAX_AGE)


async def _go_offline(table: _MirroredTable, proxy: FaultyProxy) -> None:
    with proxy.offline():
        await table.write(SHELVES)
        await table.feature.clock.sleep(1.2 * _MAX_AGE)


async def _stall(table: _MirroredTable, proxy: FaultyProxy) -> None:
    """Make the client move to another member, which has another feed."""
    proxy.stall_connections()
    await table.write(SHELVES)


# -- lasting faults -------------------------------------------------------------------------------


async def _require_fresh_mirrors(group: ClientGroup, bounds: MirrorBounds, start: float) -> None:
    """Run until cancelled. Raises ``Anomaly`` if a mirror exceeds its bound after the true time ``start``."""
    feature = group.feature
    context = feature.context
    table = _MirroredTable(group, bounds.max_age)
    members = [Cluster.host_at(url) for url in context.endpoints]
    faulty = next((members.index(name) for name in bounds.faulty if name in members), 0)

    async def read_connected(first: int, has_prefix: bool) -> None:
        urls = (*context.endpoints[first:], *context.endpoints[:first])
        db = connect(urls, timeout=bounds.call_seconds, secret=False, world=context.world)
        async with rpc_client_of(db) as client:
            await table.connected_reader(client, has_prefix=has_prefix).run()

    has_prefix = feature.rng.random() < 0.5
    group.start(read_connected, faulty, has_prefix)
    group.start(read_connected, feature.rng.randrange(len(members)), not has_prefix)
    group.start(context.run_embedded, table.read_embedded, LOGIN, faulty, bounds.call_seconds)
    while True:
        await feature.clock.sleep(_POLL_SECONDS)
        for reader in table.connected:
            is_on_time = feature.now - max(start, reader.fresh_at) <= bounds.gap_seconds
            text = f"{reader.name} has not been fresh for {bounds.gap_seconds:.3g} s: {reader.obstacle}"
            feature.check(is_on_time, text, violates=PROGRESS)
