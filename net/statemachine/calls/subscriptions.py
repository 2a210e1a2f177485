"""Named subscriptions: the stored positions of the consumers of events.

The group ``NAME/subscriptions`` has one row for each. It names the lock of the consumer that has opened the
subscription last. Only that consumer can move the position, and only while it holds the lock.

The *position* of a subscription is the number of the last event that its consumer has acknowledged.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from tercet.core.group import Group
from tercet.core.machine_rows import Fence
from tercet.core.rpc_errors import RpcRejected, Status
from tercet.core.wire.proto import machines_pb2 as rpc

from ..errors import NOT_HELD, Failure
from ..rows.event_log import EventLog
from ..rows.layout import PendingRows, Rows
from .requests import SubscriptionChange

#: This follows the name of a state machine.
SUBSCRIPTIONS: Final = "/subscriptions"
#: Named subscriptions per state machine.
SUBSCRIPTIONS_MAX: Final = 100
#: A command is rejected if its events would leave a subscription with more unacknowledged ones.
UNACKNOWLEDGED_MAX: Final = 100_000
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_MESSAGE_CHARACTERS_MAX: Final = 2000


class _Subscription(msgspec.Struct, array_like=True):
    position: int  # the number of the last acknowledged event
    consumer: Fence | None  # None: it was imported, and has not been opened since


_decode: Final = msgspec.msgpack.Decoder(_Subscription).decode


def check_name(name: str) -> None:
    """Raise ``RpcRejected`` (INVALID_ARGUMENT) unless a subscription can have this name."""
    if not _NAME.fullmatch(name):
        raise RpcRejected(
            Status.INVALID_ARGUMENT,
            "the name of a subscription must have 1 to 64 letters, digits and the characters _ . -, and "
            f"cannot start with . or -: got {name[:100]!r}",
        )


def pseudo_method_name(name: str) -> str:
    """Return a method name that stands for the subscription ``name``.

    The permission to call a method has the key ``machine/NAME/METHOD``. The permission and the lock of a
    subscription have a key of the same form, with this name as METHOD.
    """
    return f"@subscriptions/{name}"


def positions(rows: Group) -> Iterator[tuple[int, str]]:
    """Yield the position and the name of each subscription in a group."""
    return ((_decode(data).position, name.decode()) for name, data in rows.items())


def without_consumer(row: bytes) -> bytes:
    """Return the row of a subscription with its consumer removed. Raises ``msgspec.DecodeError``."""
    position = _decode(row).position
    return msgspec.msgpack.encode(_Subscription(position, consumer=None))


def slowest_subscription(rows: Rows, machine: str) -> tuple[int, str] | None:
    """Return the lowest position and the name of its subscription; None if there is no subscription."""
    group = rows[machine + SUBSCRIPTIONS]
    return min(positions(group)) if group else None


def change_subscription(
    rows: PendingRows, machine: str, change: SubscriptionChange, held: Fence | None
) -> int | Failure:
    """Open, acknowledge or remove a subscription. Return its position, or the failure of the request.

    Args:
        held: The lock of the consumer, which the caller has checked. Only a removal comes without one.
    """
    group = machine + SUBSCRIPTIONS
    key = change.name.encode()
    events = EventLog(rows, machine)
    # A request without a position asks for all retained events, so it starts just before the oldest.
    requested_position = events.first - 1 if change.position is None else change.position
    subscription = _decode(rows[group][key]) if key in rows[group] else None

    if subscription is None:  # OPEN creates the subscription, and any other action fails
        failure = _why_not_created(rows[group], machine, change, requested_position, events)
        if failure is not None:
            return failure
        position = requested_position
    elif change.action == rpc.SubscriptionRequest.REMOVE:
        rows.write(group, key, value=None)
        return subscription.position
    elif change.action == rpc.SubscriptionRequest.OPEN:
        position = subscription.position  # the new consumer continues where the last one stopped
    else:  # the consumer acknowledges the events up to ``requested_position``
        failure = _why_not_acknowledged(subscription, machine, held, requested_position, events)
        if failure is not None:
            return failure
        position = max(requested_position, subscription.position)  # a delayed retry must not move it back

    assert held is not None
    # A consumer may acknowledge any number up to its last event, but could not resume from inside a gap.
    if gap := events.gap_at(position):
        position = gap.following - 1
    rows.write(group, key, msgspec.msgpack.encode(_Subscription(position, consumer=held)))
    return position


def _why_not_acknowledged(
    subscription: _Subscription, machine: str, held: Fence | None, position: int, events: EventLog
) -> Failure | None:
    """Return why the consumer with the lock ``held`` may not acknowledge an event; None if it may."""
    # Another consumer may have opened the subscription since, and only the last one may acknowledge.
    if held is None or subscription.consumer != held:
        return NOT_HELD
    if position > events.last:
        text = f"cannot acknowledge event {position}: the last event of {machine} is {events.last}"
        return Failure(Status.OUT_OF_RANGE, text)
    return None


def _why_not_created(
    subscriptions: Group, machine: str, change: SubscriptionChange, position: int, events: EventLog
) -> Failure | None:
    """Return the failure of a change to a subscription that does not exist; None if it may create one."""
    if change.action != rpc.SubscriptionRequest.OPEN:
        names = ", ".join(sorted(name.decode() for name in subscriptions)) or "none"
        text = f"{machine} has no subscription {change.name!r}; available: {names}"
        return Failure(Status.NOT_FOUND, text[:_MESSAGE_CHARACTERS_MAX])
    if len(subscriptions) >= SUBSCRIPTIONS_MAX:
        text = f"{machine} already has {SUBSCRIPTIONS_MAX} named subscriptions: remove one"
        return Failure(Status.RESOURCE_EXHAUSTED, text)
    if events.can_resume(position):
        return None
    if events.gap_at(position):
        text = f"{machine} has no event {position}: its state was restored, imported or deleted"
    else:
        text = f"a subscription of {machine} can start after event {events.first - 1} to {events.last}"
        text += f", not after {position}"
    return Failure(Status.OUT_OF_RANGE, text)
