"""Test harness for a single replica in a simulated world, with a fake disk, peers and clock."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, cast

import trio

from tercet.core import raft
from tercet.core.incarnation import Claim, Incarnation
from tercet.core.machine import ApplyResult, Command, Machine
from tercet.core.raft.types import (
    AppendReply,
    Entry,
    HardState,
    Message,
    VoteReply,
    VoteRequest,
)
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.proto import rpc_pb2 as rpc
from tercet.net.common.warning_limiter import WarningLimiter
from tercet.net.replica.limits import Limits
from tercet.net.replica.loop import RaftLoop
from tercet.net.replica.replica import Replica
from tercet.net.world import Clock, IoWaker, PlainIoWaker, World

from tests.support.simulated_host import run_in_world

__all__ = ["TIMEOUT", "Bench", "HeldStorage", "on_bench", "put"]

TIMEOUT = 7.0  # request timeout in seconds


class HeldStorage:
    """A fake WAL whose appends block until the test sets ``gate``."""

    def __init__(self) -> None:
        self.written: list[tuple[HardState | None, tuple[Entry, ...]]] = []
        self.gate = trio.Event()
        self.gate.set()
        self.failure: OSError | None = None
        self.needs_segment = False  # if set, ``start_append`` declines

    def hold(self) -> None:
        self.gate = trio.Event()

    async def append(self, hard_state: HardState | None, entries: tuple[Entry, ...]) -> None:
        self.written.append((hard_state, entries))
        await self.persist(0, b"")

    def start_append(
        self,
        waker: IoWaker,
        hard_state: HardState | None,
        entries: tuple[Entry, ...],
        done: Callable[[], None],
    ) -> bool:
        def on_persisted(result: float | OSError) -> None:
            if isinstance(result, OSError):
                raise result
            done()

        if self.needs_segment:
            return False
        self.written.append((hard_state, entries))
        waker.start_persist(cast("Any", self), 0, b"", on_persisted)
        return True

    async def persist(self, offset: int, data: bytes) -> float:
        """Act as the log's file."""
        await self.gate.wait()
        if self.failure is not None:
            raise self.failure
        await trio.lowlevel.checkpoint()
        return 0.0


class FakeOutbox:
    """A fake outbox that records the messages sent to peers."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.cut = False  # if set, sends fail and the replica is notified

    def send(self, messages: list[Message]) -> list[Message]:
        if self.cut:
            return messages
        self.messages += messages
        return []

    async def call(self, member_id: int, method: str, payload: bytes, timeout: float) -> bytes:
        return b"called %d %s" % (member_id, method.encode())

    def take(self, kind: type) -> list[Any]:
        found = [message for message in self.messages if isinstance(message, kind)]
        self.messages = [message for message in self.messages if not isinstance(message, kind)]
        return found


class RecordingProbe:
    """A probe that records the core's events, the metrics and the log messages."""

    def __init__(self) -> None:
        self.events: list[Any] = []
        self.counted: list[tuple[str, float]] = []
        self.logged: list[str] = []
        self.limiter = WarningLimiter(write=lambda *_: None)

    def step(self, event: object, effects: object, state: object) -> None:
        self.events.append(event)

    def count(self, metric: str, amount: float = 1.0, /, **labels: str) -> None:
        self.counted.append((metric, amount))

    def log(self, level: str, message: str, /, **fields: object) -> None:
        self.logged.append(message)

    def point(self, name: str) -> None:
        """Ignore failpoints."""


class JumpingClock:
    """A clock that the test can advance to simulate a process pause."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.ahead = 0.0
        self.sleep = clock.sleep
        self.timeout = clock.timeout

    def monotonic(self) -> float:
        return self.clock.monotonic() + self.ahead


class Bench:
    """One replica with its fake environment."""

    def __init__(
        self, world: World, members: int = 1, *, max_request_bytes: int = 1000, lease: int = 0
    ) -> None:
        self.steps = RecordingProbe()
        self.clock = JumpingClock(world.clock)
        clock = cast("Any", self.clock)
        world = replace(
            world, probe=cast("Any", self.steps), clock=clock, new_waker=lambda: PlainIoWaker(clock)
        )
        self.world = world
        self.storage = HeldStorage()
        self.sent = FakeOutbox()
        ids = tuple(range(1, members + 1))
        config = raft.Config(node_id=1, voters=ids, election_ticks=10, read_only_lease=bool(lease))
        self.replica = Replica(
            world,
            cluster_id=9,
            state=raft.restart(config, HardState(), ()),
            machine=Machine(),
            limits=Limits(max_request_bytes=max_request_bytes, request_timeout=TIMEOUT, peer_timeout=1.0),
            claim=Claim(Incarnation(id=1), is_committed=True),
            start_count=3,
        )
        self.replica.links.connected_at = dict.fromkeys(ids[1:], float("-inf"))
        snapshots = cast("Any", None)  # no test sends or receives one
        self.loop = RaftLoop(
            world,
            self.replica,
            storage=self.storage,
            outbox=self.sent,
            snapshots=snapshots,
            flush=lambda: None,
        )
        self.outcomes: list[ApplyResult | RpcError] = []

    def put(self, key: bytes, value: bytes = b"v") -> None:
        self.replica.requests.propose(Command.PUT, put(key, value), self.outcomes.append)

    async def settle(self) -> None:
        """Run all tasks that are ready."""
        await self.world.clock.sleep(0.001)

    async def lead(self) -> None:
        """Make this replica the leader of a 3-member cluster in term 1, with its first entry committed."""
        while not self.sent.take(VoteRequest):
            await self.world.clock.sleep(0.1)
        for pre_vote in (True, False):
            self.receive(VoteReply(sender=2, to=1, term=1, vote_granted=True, pre_vote=pre_vote))
            await self.settle()
        assert self.replica.is_leader
        self.acknowledge(1)
        await self.settle()

    def receive(self, *messages: Message) -> None:
        self.replica.inbox.deliver(messages)

    def acknowledge(self, index: int) -> None:
        self.receive(AppendReply(sender=2, to=1, term=self.replica.term, success=True, match_index=index))


def put(key: bytes, value: bytes = b"v") -> bytes:
    return rpc.PutRequest(key=key, value=value).SerializeToString()


def on_bench(test: Callable[[Bench], Awaitable[None]], members: int = 1, **options: int) -> None:
    """Run a test against a running replica in simulated time."""

    async def main(world: World) -> None:
        bench = Bench(world, members, **options)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(bench.loop.run)
            await bench.settle()
            await test(bench)
            nursery.cancel_scope.cancel()

    run_in_world(main)
