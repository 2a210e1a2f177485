"""Check that every response that relies on leadership is backed by a ReadIndex round.

A member that skips the round responds wrongly only if a new leader has made a conflicting change in the
meantime, which few runs arrange. The rule itself applies to every such response: some member must have
requested a read index after the client sent the request, and received it before the client got the response.
``sim.checkers.raft_rules`` checks that a quorum or a lease backs the round. Only the simulator sees rounds.

Source: Ongaro's thesis, section 6.4.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate
from typing import Final

from tercet.sim.common.objects import Component, ObjectId
from tercet.sim.common.violation import Checker, Violation

from ..history.format import History, Operation

#: By model, the operations that need a round, unless they are marked as serializable.
_OPERATIONS: Final = {"etcd": ("get", "keepalive"), "cas-register": ("read",)}


def find_unconfirmed_response(
    history: History, rounds: Iterable[tuple[int, int]], calls: Iterable[str] = ()
) -> Violation | None:
    """Return a violation for the first response without a round between its request and itself, or None.

    Args:
        rounds: For each ReadIndex round, the times in ns at which it was requested and confirmed.
        calls: The operations of feature workloads that need a round, such as "leases.renew".
    """
    needing_round = {*calls, *_OPERATIONS.get(history.header.model, ())}
    ordered = sorted(rounds)
    # At index k: the earliest confirmation of round k or a later one.
    earliest_confirmation = list(accumulate((confirmed for _, confirmed in reversed(ordered)), min))
    earliest_confirmation.reverse()
    for call in history.operations:
        if call.f not in needing_round or call.outcome != "ok" or call.serializable or call.returned is None:
            continue
        first_later_round = bisect_left(ordered, (call.invoke, 0))  # requested after the invocation
        if first_later_round < len(ordered) and earliest_confirmation[first_later_round] <= call.returned:
            continue
        detail = (
            f"the {call.f} of process {call.process} at {call.invoke / 1e9:.3f} s got a response, but no "
            "ReadIndex round began after it"
        )
        objects = (*_objects_of(call), ObjectId.component(Component.READS))
        return Violation(
            Checker.DRIVER, "confirmed leadership", detail, call.member, call.returned / 1e9, objects=objects
        )
    return None


def _objects_of(call: Operation) -> tuple[ObjectId, ...]:
    """Return the lease or the key that a call is about, if it names one."""
    if call.lease:
        return (ObjectId.lease(call.lease),)
    if call.key:
        return (ObjectId.key(call.key, call.range_end),)
    if isinstance(call.value, int):  # a feature workload's renewal has the lease ID as its value
        return (ObjectId.lease(call.value),)
    return ()
