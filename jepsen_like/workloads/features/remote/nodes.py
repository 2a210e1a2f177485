"""The processes of the workload. Each serves a ``Hub``, competes for the ``Room`` keys, and makes calls."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from math import inf
from typing import Final, NamedTuple

import trio

from tercet.core.errors import TercetError
from tercet.net.client.client import Client, attach_member
from tercet.net.client.cluster.leadership import LeadershipSource
from tercet.net.client.holding.handle import LockHandle
from tercet.net.client.recipes.spread.runner import LOGGER as SPREAD_LOGGER
from tercet.net.client.remote.driver import LOGGER as REMOTE_LOGGER
from tercet.net.client.rpc.client import RpcClient
from tercet.sim.cluster import Cluster
from tercet.sim.common.objects import ObjectId

from ...accepted_errors import is_inconclusive
from ..base import FeatureClient, OpenClient
from ..client_group import SILENT_LOGGER, ClientGroup, open_group
from ..concurrency.holders import Hold, recording_hold
from .ledger import BEAT_SECONDS, FENCING, Ledger
from .services import Action, Destination, Hub, Party, Room

#: The longest pause between two probes of one destination.
PROBE_SECONDS: Final = 2.0
_SPREAD_KEYS: Final = 2
_ACTIONS: Final[Sequence[Action]] = ("echo", "decline", "fail", "write")
_WAIT_SECONDS: Final = (1.0, 8.0, 15.0)  # after which a caller cancels its long call
_GUEST_SECONDS: Final = (0.0, 0.5, inf, inf)
_RACE_SECONDS: Final = (0.0002, 0.001, 0.003)  # a cancellation then crosses the start or the result


class Load(NamedTuple):
    """The settings of the nodes.

    Attributes:
        ttl: Of all leases, in seconds.
        pause_seconds: The longest pause between two random calls of a node.
        large_bytes: The size of a large value.
    """

    ttl: int
    pause_seconds: float
    large_bytes: int


@asynccontextmanager
async def open_application(feature: FeatureClient, load: Load, *, proxies: int) -> AsyncIterator[Application]:
    """Yield an application without nodes. Its group has ``proxies`` clients; see ``open_group``."""
    SPREAD_LOGGER.set(SILENT_LOGGER)
    # This logger is global, and the application of a killed client may still unwind when the next one starts.
    users: list[FeatureClient] = feature.recorder.shared.setdefault("users of the remote logger", [])
    users.append(feature)
    REMOTE_LOGGER.disabled = True
    try:
        async with open_group(feature, size=proxies) as group:
            yield Application(group, load)
    finally:
        users.remove(feature)
        REMOTE_LOGGER.disabled = bool(users)


class Application:
    """The nodes of one iteration, and what they have achieved.

    Attributes:
        nodes: Those that run, by name.
        chosen: The name of the node that serves ``direct_key``, and takes it again after each loss.
        tenures: The blocks that have served each key of a ``Room``.
        guest_keys: Further keys of a ``Room``, which nobody calls.
        is_probing: Each node calls each destination in turn.
    """

    def __init__(self, group: ClientGroup, load: Load) -> None:
        self.group = group
        self.feature = group.feature
        self.load = load
        self.ledger = Ledger(group)
        self.name = self.feature.name()
        self.direct_key = f"{self.name}/direct"
        self.spread_keys = [f"{self.name}/spread-{number}" for number in range(_SPREAD_KEYS)]
        self.room_keys = [self.direct_key, *self.spread_keys]
        self.nodes: dict[str, Node] = {}
        self.chosen = ""
        self.tenures: dict[str, list[Hold]] = {key: [] for key in self.room_keys}
        self.guest_keys: list[str] = []
        self.is_probing = False
        self.feature.involve(ObjectId.prefix(self.name), ObjectId.prefix("tercet/serve/"))

    async def run_node(self, name: str, client: RpcClient, *, has_member_name: bool = False) -> None:
        """Run a node until cancelled. With ``has_member_name``, its hub has the name of its member."""
        db = OpenClient(client)
        member = client.world.name
        if has_member_name and (replica := self.feature.context.running_replica(Cluster.client_url(member))):
            attach_member(db, member, LeadershipSource(replica))
        node = self.nodes[name] = Node(self, name, db, client)
        try:
            await node.run()
        finally:
            del self.nodes[name]

    def find_unreached(self, since: float, excused: Sequence[str] = ()) -> str:
        """Describe a destination that a node has not reached since a true time; "" if there is none.

        Args:
            excused: The hosts whose nodes need neither call nor answer.
        """
        nodes = [
            node for node in self.nodes.values() if node.host not in excused and node.started_at <= since
        ]
        for node in nodes:
            for destination in (*self.room_keys, *(other.name for other in nodes)):
                if node.reached_at.get(destination, 0.0) < since:
                    obstacle = node.obstacles.get(destination) or node.obstacles.get("", "no error")
                    return f"a call from {node.name} on {node.host} to {destination} ({obstacle})"
        return ""

    async def check_writes(self) -> bool:
        """Check that no write is newer than the token of a successor. Raises like ``expect_ok``."""
        feature = self.feature
        prefix = f"{self.name}/written/".encode()
        read = partial(feature.client.get, prefix, range_end=prefix[:-1] + b"0")
        for row in (await feature.expect_ok("writes", read)).kvs:
            key = row.value.decode()
            token = int(row.key.rpartition(b"/")[2])
            for successor in self.tenures[key]:
                text = (
                    f"the owner of {key} with token {token} has written at revision {row.mod_revision}, "
                    f"after the takeover with token {successor.token}"
                )
                is_late = token < successor.token < row.mod_revision
                feature.check(
                    not is_late, text, successor.since, violates=FENCING, objects=feature.involved()
                )
        return True


class Node:
    """One node during the life of its process.

    Attributes:
        reached_at: The true time of its last successful probe, by the key of a room or the name of a node.
        obstacles: The error of its last probe, by the key of a room; "" stands for the hubs.
        spread_scope: A cancellation makes it leave ``spread``, and join again.
    """

    def __init__(self, application: Application, name: str, db: Client, client: RpcClient) -> None:
        self.name = name
        self.host = client.world.name
        self.started_at = application.feature.now
        self.party = Party(application.feature, application.ledger, name, db, client.world.clock)
        self.reached_at: dict[str, float] = {}
        self.obstacles: dict[str, str] = {}
        self.spread_scope = trio.CancelScope()
        self._application = application
        self._feature = application.feature
        self._rng = application.feature.rng
        self._load = application.load
        self._db = db
        self._clock = client.world.clock
        self._hub_keys: list[str] = []

    async def run(self) -> None:
        """Run until cancelled."""
        activities: list[Callable[[], Awaitable[None]]] = [
            self._serve_hub, self._serve_direct_key, self._serve_spread_keys, self._call_randomly,
            self._wait_in_call, self._probe_hubs,
            *(partial(self._probe_room, key) for key in self._application.room_keys),
        ]  # fmt: skip
        async with trio.open_nursery() as nursery:
            for activity in activities:
                nursery.start_soon(self._repeat, activity)
            while True:
                self._application.ledger.beat(self.party.process)
                await self._clock.sleep(BEAT_SECONDS)

    async def _repeat(self, activity: Callable[[], Awaitable[None]]) -> None:
        while True:
            with self.tolerating_faults():
                await activity()
            await self._clock.sleep(2 * BEAT_SECONDS * self._rng.random())

    @contextmanager
    def tolerating_faults(self) -> Iterator[None]:
        """Suppress the errors that a fault or an order explains. Any other one closes the group."""
        with self._application.group.collecting_errors():
            try:
                yield
            except TercetError as error:
                if not is_inconclusive(error):
                    raise

    # -- serving ----------------------------------------------------------------------------------

    async def _serve_hub(self) -> None:
        async with self._db.serve(Hub(self.party), ttl=self._load.ttl):
            await trio.sleep_forever()

    async def _serve_direct_key(self) -> None:
        application = self._application
        while application.chosen != self.name:
            await self._clock.sleep(BEAT_SECONDS)
        key = application.direct_key
        leaves_by_itself = self._rng.random() < 0.3  # its exit then races with the takeover
        room = Room(self.party, partial(self._write, key))
        async with self._db.serve(room, key, ttl=self._load.ttl, grace=self._rng.choice((0, 0.3))) as held:
            await self._own(key, held, lambda: leaves_by_itself and application.chosen != self.name)

    async def _serve_spread_keys(self) -> None:
        application = self._application
        ttl = self._load.ttl
        with trio.CancelScope() as self.spread_scope:
            keys = application.spread_keys
            async with self._db.spread(application.name, keys, self._serve_with, ttl=ttl, node=self.name):
                await trio.sleep_forever()

    async def _serve_with(self, key: str, held: LockHandle) -> None:
        async with self._db.serve(Room(self.party, partial(self._write, key)), key, held=held):
            await self._own(key, held, lambda: False)

    async def serve_guest(self) -> None:
        """Serve a key that changes only once or twice, so that no later change hides a missed one."""
        keys = self._application.guest_keys
        if not keys or self._rng.random() < 0.6:
            keys.append(f"{self._application.name}/guest-{len(keys)}")
        key = keys[-1]
        with self.tolerating_faults():
            async with self._db.serve(Room(self.party, partial(self._write, key)), key, ttl=self._load.ttl):
                with self._clock.timeout(self._rng.choice(_GUEST_SECONDS)):
                    await trio.sleep_forever()

    async def _own(self, key: str, held: LockHandle, should_leave: Callable[[], bool]) -> None:
        """The body of a ``serve``. Write when a successor exists, if this process does not know that yet."""
        tenures = self._application.tenures[key]
        with recording_hold(self._feature, key, held, f"db.serve() on {self.name}") as hold:
            tenures.append(hold)
            while not should_leave():
                await self._clock.sleep(BEAT_SECONDS)
                if any(other.token > hold.token for other in tenures):
                    with self.tolerating_faults():
                        await self._write(key, held)

    async def _write(self, key: str, held: LockHandle) -> None:
        """Write a row of this tenure. Its revision shows a late write, even if the response is lost."""
        row = f"{self._application.name}/written/{held.revision}"
        await self._feature.observe("put", partial(self._db.put, row, key, held=held))

    # -- calling ----------------------------------------------------------------------------------

    def random_destination(self) -> Destination:
        """Return the key of a room, or that of a hub which was listed."""
        if self._hub_keys and self._rng.random() < 0.5:
            return Destination(self._rng.choice(self._hub_keys), is_hub=True)
        return Destination(self._rng.choice(self._application.room_keys))

    def _random_via(self) -> str:
        return self._rng.choice(self._application.room_keys) if self._rng.random() < 0.3 else ""

    async def _call_randomly(self) -> None:
        party = self.party
        rng = self._rng
        large_bytes = self._load.large_bytes
        await self._clock.sleep(self._load.pause_seconds * rng.random())
        to = self.random_destination()
        calls: list[Callable[[], Awaitable[object]]] = [
            *(partial(party.call, to, action, 10, self._random_via()) for action in _ACTIONS),
            partial(party.call, to, "echo", large_bytes),
            partial(party.read_stream, to, rng.randint(0, 12), 10),
            partial(party.read_stream, to, 8, large_bytes // 4),
            partial(party.cancel, to, "wait"),
            partial(party.cancel, to, "follow"),
            partial(self._cancel_early, to, rng.choice((10, large_bytes))),
        ]
        await self._feature.in_turn("calls", calls)()

    async def _cancel_early(self, to: Destination, size: int) -> None:
        with self._clock.timeout(self._rng.choice(_RACE_SECONDS)):
            await self.party.call(to, self._rng.choice(("echo", "wait")), size)

    async def _wait_in_call(self) -> None:
        """Keep a call open, so that every fault of this process or of its path finds a task."""
        with self._clock.timeout(self._rng.choice(_WAIT_SECONDS)):
            await self.party.call(self.random_destination(), "wait", via=self._random_via())

    async def _wait_for_probing(self) -> None:
        while not self._application.is_probing:
            await self._clock.sleep(2 * BEAT_SECONDS)

    async def _probe_room(self, key: str) -> None:
        await self._wait_for_probing()
        if await self._probe(Destination(key)):
            await self._clock.sleep(PROBE_SECONDS - 2 * BEAT_SECONDS)

    async def _probe_hubs(self) -> None:
        """List the hubs. While the application is probing, call them all."""
        self.obstacles[""] = "its last listing has not succeeded"
        self._hub_keys = await self._feature.observe("served", partial(self._db.served, Hub))
        self.obstacles[""] = f"it has listed {self._hub_keys}"
        async with trio.open_nursery() as nursery:
            for key in self._hub_keys if self._application.is_probing else ():
                nursery.start_soon(self._probe, Destination(key, is_hub=True))
            await self._clock.sleep(PROBE_SECONDS - 2 * BEAT_SECONDS)

    async def _probe(self, to: Destination) -> bool:
        is_reached = False
        with self.tolerating_faults():
            try:
                callee = await self.party.call(to, "echo")
            except TercetError as error:
                self.obstacles["" if to.is_hub else to.key] = str(error)
                raise
            self.reached_at[callee.name if to.is_hub else to.key] = self._feature.now
            is_reached = True
        return is_reached
