"""Planted bugs in the calls between processes."""

from __future__ import annotations

from functools import partial
from typing import NoReturn

from tercet.core.errors import Unavailable
from tercet.core.remote.callee import Callee
from tercet.core.remote.caller import Call, Caller
from tercet.core.remote.frames import Outcome
from tercet.core.remote.keys import address_of
from tercet.core.remote.packets import Close
from tercet.net.client.holding.handle import KeyFence
from tercet.net.client.remote import target
from tercet.net.client.remote.calls import AnyMethod, raise_error_of
from tercet.net.client.rpc.values import Compare
from tercet.net.statemachine.calls.presence_changes import store_change
from tercet.net.statemachine.classes.definition import Definition
from tercet.net.statemachine.evaluator import presence_runner
from tercet.net.statemachine.rows.layout import PendingRows

from .mutation import Mutation, replaced

_close_caller = Caller.close
_cancel = Caller.cancel
_conditions = KeyFence.conditions


def _close_as_unsent(self: Caller, close: Close) -> None:
    _close_caller(self, Close(close.cause, close.reason, delivered=0))


def _raise_loss_as_unavailable(call: Call, key: str, method: AnyMethod) -> NoReturn:
    if call.outcome is Outcome.LOST:
        raise Unavailable(f"{method} at {key!r} has lost its connection")
    raise_error_of(call, key, method)


def _cancel_without_waiting(self: Caller, call: Call, now: float) -> None:
    _cancel(self, call, now)
    if call.outcome is None:
        self._end(call, Outcome.LOST, b"it was cancelled")


def _close_without_cancelling(self: Callee) -> None:
    self._close()
    for number in list(self._unsent):
        self._drop_unsent(number)


def _no_conditions_for_instances(self: KeyFence) -> list[Compare]:
    return [] if address_of(self.key) else _conditions(self)


def _remove_silently(
    rows: PendingRows, definition: Definition, field: str, key: str, token: int | None, now: float
) -> int:
    if token is not None:
        return store_change(rows, definition, field, key, token, now)
    table = definition.tables[field]
    rows.write(table.group, table.key.encode_for_insert(key), None)
    return len(key)


MUTATIONS = (
    Mutation(
        "call-sent-again",
        "planted",
        "A call whose connection has ended is sent again, although it may have started.",
        "a connection that closes during a call",
        partial(replaced, Caller, "close", _close_as_unsent),
        world="simulated",
    ),
    Mutation(
        "call-lost-as-unavailable",
        "planted",
        "A call that has lost its contact raises Unavailable, and not OutcomeUnknown.",
        "a connection that closes during a call",
        partial(replaced, target, "raise_error_of", _raise_loss_as_unavailable),
        world="simulated",
    ),
    Mutation(
        "call-cancel-does-not-wait",
        "planted",
        "A cancelled call returns before its remote task has ended.",
        "a cancellation of a task with a slow cleanup",
        partial(replaced, Caller, "cancel", _cancel_without_waiting),
        world="simulated",
    ),
    Mutation(
        "call-task-survives-caller",
        "planted",
        "A remote task keeps running when the contact with its caller is lost.",
        "a caller that dies or is cut off during a call",
        partial(replaced, Callee, "close", _close_without_cancelling),
        world="simulated",
    ),
    Mutation(
        "call-owner-trusts-itself",
        "planted",
        "Only the client checks the held of a served key, and the cluster does not.",
        "a write of a former owner that has not yet learned of the takeover",
        partial(replaced, KeyFence, "conditions", _no_conditions_for_instances),
        world="simulated",
    ),
    Mutation(
        "presence-misses-departure",
        "planted",
        "A key leaves a presence table without a run of on_change.",
        "a key that is not served again",
        partial(replaced, presence_runner, "store_change", _remove_silently),
        world="simulated",
    ),
)
