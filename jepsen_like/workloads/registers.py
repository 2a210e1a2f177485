"""A workload for a user state machine: registers with read, write and compare-and-set.

It uses the same members, faults and recorder as the key-value workload. It checks that calls are linearizable
although each member runs the code independently, may crash, and may restore its state from a snapshot.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from tercet.net.client.state_machines import call_machine
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.rows.table import Table
from tercet.sim.faults.operator import with_login

from ..history.format import Operation
from .recorder import Recorder

if TYPE_CHECKING:
    from tercet.net.client.rpc import RpcClient
    from tercet.sim.run import ClientContext

_NAMES = ("x", "y")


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
    seen: dict[str, Any] = {}
    serial = context.number
    while not context.stop.is_set():
        name = rng.choice(_NAMES)
        kind = rng.choice(("read", "read", "write", "cas", "cas"))
        serial += context.count  # keeps values unique
        value = {"read": None, "write": serial, "cas": (seen.get(name), serial)}[kind]
        operation = Operation(context.number, kind, 0, key=name, value=value)
        call = partial(with_login, client, partial(_perform, client, operation))
        result = await recorder.call(operation, call, context.now)
        if kind == "read" and not recorder.last_error:
            seen[name] = result
        await context.world.clock.sleep(rng.randrange(1, pause_ms + 1) / 1000)


async def _perform(client: RpcClient, operation: Operation) -> Any:
    if operation.f == "read":
        return await call_machine(client, Registers.read, (operation.key,), {})
    if operation.f == "write":
        return await call_machine(client, Registers.write, (operation.key, operation.value), {})
    assert isinstance(operation.value, tuple)
    return await call_machine(client, Registers.cas, (operation.key, *operation.value), {})
