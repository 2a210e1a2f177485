"""Check fenced calls, idempotency keys, serializable queries and named subscriptions.

A key without a lease stands for a lock. It is deleted at about the time of a call that depends on it.

- A fenced command is applied before the deletion in the log, or not at all.
- A second call with its idempotency key gets the same result, although the lock is gone.
- A consumer moves the position of its subscription only while it holds the lock.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from tercet.core.rpc_errors import RpcError, RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc
from tercet.net.client.rpc.batcher import CALL
from tercet.net.client.state_machines import SUBSCRIPTION, call_machine
from tercet.net.statemachine.base import StateMachine
from tercet.net.statemachine.declare import command, query
from tercet.net.statemachine.errors import NOT_HELD

from .base import FeatureClient

__all__ = ["Gate", "check_call_options"]

_NOT_HELD = RpcRejected(Status(NOT_HELD.code), NOT_HELD.message)


@dataclass
class Entered:
    """The event of ``Gate``."""


class Gate(StateMachine):
    """Counts its calls, each of which emits one event."""

    @command
    def enter(self) -> int:
        """Emit an event, and return its number."""
        self.emit(Entered())
        return self.last_event()

    @query
    def count(self) -> int:
        """Return the number of the last event."""
        return self.last_event()


async def check_call_options(feature: FeatureClient) -> None:
    """Run one iteration. A command of an earlier one, whose outcome stayed unknown, may apply meanwhile."""
    client, name = feature.client, feature.name()
    first = await feature.expect_ok("enter", partial(call_machine, client, Gate.enter, (), {}))
    put = await feature.expect_ok("put", partial(client.put, name.encode(), b""), key=name)
    held = rpc.Held(key=name.encode(), create_revision=put.header.revision)

    def change(
        action: rpc.SubscriptionRequest.Action.ValueType, position: int
    ) -> Callable[[], Awaitable[object]]:
        request = rpc.SubscriptionRequest(
            machine="gate", name=f"c{feature.context.number}", action=action, held=held, position=position
        )
        return partial(client.call, SUBSCRIPTION, request, rpc.SubscriptionResponse.FromString)

    await feature.expect_ok("subscribe", change(rpc.SubscriptionRequest.OPEN, first - 1))
    await feature.expect_ok("acknowledge", change(rpc.SubscriptionRequest.ACKNOWLEDGE, first))

    request = rpc.CallRequest(machine="gate", method="enter", held=held, idempotency_key=name)
    enter = partial(client.call, CALL, request, rpc.CallResponse.FromString)
    outcomes: list[rpc.CallResponse | RpcError] = []
    deletions: list[int] = []

    async def call() -> None:
        await feature.clock.sleep(feature.rng.choice((0.0, 0.0005, 0.002)))
        outcomes.append(await feature.request("enter", enter, key=name))

    async def delete() -> None:
        await feature.clock.sleep(feature.rng.choice((0.0, 0.0005, 0.002)))
        deleted = await feature.expect_ok("delete", partial(client.delete, name.encode()), key=name)
        deletions.append(deleted.header.revision)

    await feature.concurrently(call, delete)
    if isinstance(outcome := outcomes[0], RpcError):
        feature.check_equal("the error of a fenced call", outcome.message, NOT_HELD.message)
        await feature.expect_error("enter", enter, _NOT_HELD, key=name)
    else:
        applied = outcome.header.revision
        text = f"a fenced command was applied at revision {applied}, but its lock was lost at {deletions[0]}"
        feature.check(applied < deletions[0], text, violates="fencing")
        again = await feature.expect_ok("enter", enter, key=name)
        feature.check_equal("the result of a repeated idempotency key", again.result, outcome.result)
        feature.check(json.loads(outcome.result) > first, f"a new idempotency key returned {outcome.result}")
    await feature.expect_error("acknowledge", change(rpc.SubscriptionRequest.ACKNOWLEDGE, first), _NOT_HELD)

    stale = await feature.expect_ok(
        "count", partial(call_machine, client, Gate.count, (), {}, serializable=True)
    )
    fresh = await feature.expect_ok("count", partial(call_machine, client, Gate.count, (), {}))
    feature.check(stale <= fresh, f"a serializable query read {stale}, and a later query read {fresh}")
