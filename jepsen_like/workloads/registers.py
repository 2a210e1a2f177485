"""A workload of the public client: registers in a user state machine and in keys.

The tasks of a host share one ``Client``, and start their calls in bursts. So the client batches their gets,
queries and commands, and hedges them if the cluster has ``peers``. The workload checks that these calls are
linearizable, although each member may crash, and may restore its state from a snapshot.
"""

from __future__ import annotations

from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import trio

from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows.table import Table
from tercet.sim.faults.operator import with_login

from ..history.format import Operation
from .features.base import OpenClient
from .generator import PREFIX
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.client import Client
    from tercet.net.client.rpc.client import RpcClient
    from tercet.sim.run import ClientContext


class _Store(NamedTuple):
    """The registers in one place, and the calls of a full burst. A burst has all of these, or only one."""

    names: tuple[str, ...]
    kinds: tuple[str, ...]


# The client sends the first of several concurrent calls by itself, so a batch needs at least three.
_MACHINE: Final = _Store(("x", "y"), ("read", "read", "read", "write", "cas", "cas"))
_KEYS: Final = _Store((f"{PREFIX}x", f"{PREFIX}y"), ("read", "read", "read", "write"))
_BURSTS_MAX: Final = 4  # of one client at a time


class Registers(StateMachine):
    """Integer registers by name, with a write count for each."""

    values: Table[str, int]
    sets: dict[str, int]

    @command
    def write(self, name: str, value: int) -> None:
        """Set a register. Deleting its item first covers both kinds of write in one command."""
        self.values.pop(name, None)
        self.values[name] = value
        self.sets[name] = self.sets.get(name, 0) + 1

    @command
    def cas(self, name: str, expected: int | None, value: int) -> bool:
        """Set a register if it holds the expected value. Return whether it did."""
        if self.values.get(name) != expected:
            return False
        self.write(name, value)
        return True

    @query
    def read(self, name: str) -> int | None:
        """Return a register's value, or None if it was never set."""
        return self.values.get(name)


async def run_registers(recorder: Recorder, context: ClientContext, client: RpcClient, pause_ms: int) -> None:
    """Run one client until ``context.stop``."""
    rng = context.world.rng.stream("registers")
    db = OpenClient(client)
    seen: dict[str, Any] = {}
    serials = count(context.number + context.count, context.count)  # no two clients write the same value

    async def call(name: str, kind: str) -> None:
        serial = next(serials)
        value = {"read": None, "write": serial, "cas": (seen.get(name), serial)}[kind]
        operation = Operation(context.number, kind, 0, key=name, value=value)
        perform = _perform_on_key if name.startswith(PREFIX) else _perform_on_machine
        action = partial(with_login, client, partial(perform, db, operation))
        result = await recorder.call(operation, action, context.now)
        if kind == "read" and not recorder.last_error:
            seen[name] = result

    async def burst() -> None:
        store = rng.choice((_MACHINE, _KEYS))
        async with trio.open_nursery() as calls:
            for kind in rng.sample(store.kinds, rng.choice((1, len(store.kinds)))):
                calls.start_soon(call, rng.choice(store.names), kind)

    try:
        async with trio.open_nursery() as bursts:
            while not context.stop.is_set():
                # Bursts overlap, so that a cut-off member still gets reads once its state is stale.
                if len(bursts.child_tasks) < _BURSTS_MAX:
                    bursts.start_soon(burst)
                await context.world.clock.sleep(rng.randrange(1, pause_ms + 1) / 1000)
    finally:  # also if the client is killed
        recorder.client_statistics.update(client.statistics()._asdict())


async def _perform_on_machine(db: Client, operation: Operation) -> int | None:
    if operation.f == "read":
        return await db.call(Registers.read, operation.key)
    value: Any = operation.value
    if operation.f == "write":
        await db.call(Registers.write, operation.key, value)
        return None
    expected, new = value
    return await db.call(Registers.cas, operation.key, expected, new)


async def _perform_on_key(db: Client, operation: Operation) -> int | None:
    if operation.f == "read":
        value = await db.get(operation.key)
        return None if value is None else int(value)
    await db.put(operation.key, str(operation.value))
    return None
