"""Drive the time and the timers of user state machines, and log their unexpected exceptions.

The leader stamps each state machine entry that it appends (``core.statemachine.clock``). When a timer is due
by that clock, it appends an entry that fires it. A stale or duplicate entry is harmless, because the log
alone decides which timers fire.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import trio

from tercet.core.command import Command
from tercet.core.rpc_errors import RpcError
from tercet.core.statemachine.clock import LeaderClock, stamped
from tercet.core.statemachine.registry import Machines

from ..node.node import Node
from ..world import World

__all__ = ["StateMachineDriver", "log_incidents"]

#: The longest sleep while a timer is set, so that the leader notices a step of its wall clock.
_SLEEP_SECONDS_MAX: Final = 1.0
#: The shortest one, which bounds the rate of entries if a timer keeps setting itself.
_SLEEP_SECONDS_MIN: Final = 0.001
_RETRY_SECONDS: Final = 0.5


class StateMachineDriver:
    """The driver of one member that has user state machines."""

    def __init__(self, world: World, node: Node) -> None:
        self._world = world
        self._node = node
        self._leader_clock = LeaderClock()
        self._due: float | None = None  # of the timer that ``run`` is waiting for
        self._changed = trio.Event()
        node.stamp = self._stamp
        node.on_applied.append(self._on_change)
        node.on_installed.append(lambda _: self._on_change())
        node.on_soft_state.append(lambda _: self._on_change())

    async def run(self) -> None:
        """Fire timers while this member is the leader, until cancelled."""
        clock = self._world.clock
        while True:
            self._changed, self._due = trio.Event(), self._next_timer()
            if self._due is None:
                await self._changed.wait()
            elif (left := self._due - self._now()) > 0:
                with clock.timeout(min(max(left, _SLEEP_SECONDS_MIN), _SLEEP_SECONDS_MAX)):
                    await self._changed.wait()
            else:
                try:
                    await self._node.propose_and_wait(Command.MACHINE_TIMERS, b"")
                except RpcError:  # an alarm, or a leader change
                    await clock.sleep(_RETRY_SECONDS)
                await clock.sleep(_SLEEP_SECONDS_MIN)

    def _next_timer(self) -> float | None:
        machine = self._node.machine
        due = machine.custom.next_timer() if self._node.is_leader else None
        return None if due is None or any(alarm.kind for alarm in machine.alarms) else due

    def _now(self) -> float:
        clock = self._world.clock
        return self._leader_clock.now(clock.wall(), clock.monotonic())

    def _stamp(self, entries: Sequence[bytes]) -> tuple[bytes, ...]:
        return stamped(entries, self._now())

    def _on_change(self) -> None:
        custom = self._node.machine.custom
        self._leader_clock.observe(custom.time, self._world.clock.monotonic())
        log_incidents(self._world, custom)
        if self._next_timer() != self._due:
            self._changed.set()


def log_incidents(world: World, machines: Machines) -> None:
    """Log the unexpected exceptions and failed timers since the last call."""
    while machines.incidents:
        world.probe.log("error", "a state machine method failed", **machines.incidents.popleft()._asdict())
