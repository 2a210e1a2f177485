"""Turn the recorded connections of a run into events of its timeline.

A statement or a command appears when the server executed it, because that order explains a race. An HTTP
request or a call of SQLite appears when it ended, and also when it began if other events lie in between.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeAlias

from msgspec.structs import replace

from ..common.objects import ObjectId
from ..protocols import Protocol
from ..recording.timeline import FaultEvent, LockState, RequestEvent
from ..recording.traffic import Moment, RecordedConnection, Traffic
from ..story.request_fates import (
    LATE_SECONDS,
    SAME_TIME_SECONDS,
    Request,
    Transaction,
    add_hit_requests,
    describe_ending,
    event_of,
    trace_requests,
)
from .pending_waits import explain_waits
from .program_objects import is_incidental, lock_use_of, objects_of

_Placed: TypeAlias = tuple[Moment, RequestEvent]
#: The statements of a transaction, or one request outside of any.
_Unit: TypeAlias = list[Request]

#: The current time, in which the requests of a polling loop differ: since the epoch, or as a time of day.
_TIME: Final = re.compile(r"(\d{10,}|\d\d:\d\d:\d\d)(\.\d+)?")


def request_events(
    traffic: Traffic,
    local: Iterable[Request],
    now: float,
    is_cut: Callable[[RecordedConnection], bool],
    faults: Sequence[FaultEvent],
) -> list[_Placed]:
    """Return the events in no particular order. Each start of a request directly precedes its end.

    Args:
        local: The statements of SQLite.
        now: When the test ended, in seconds.
        is_cut: Returns whether a connection's link was cut at that time.
        faults: Each of them gets the request that it has hit, among its details.
    """
    requests, transactions = trace_requests(traffic, local)
    advice = explain_waits(requests, transactions, now, is_cut)
    hit: set[Request] = set()
    for fault in faults:
        hit.update(add_hit_requests(fault, requests, _call_of))
    # A request that has advice, or that a fault has hit, is always shown and never folded.
    notable = {*advice, *hit}
    shown = [request for request in requests if request in notable or _is_worth_showing(request)]
    repetitions = _fold_polling(shown, notable)
    ended = [transaction for transaction in transactions if transaction.ended]
    ended.sort(key=lambda transaction: transaction.ended or ())
    events: list[_Placed] = []
    for request, repeats in repetitions.items():
        event = _event_of(request, advice.get(request, ""))
        event.is_hit = request in hit
        if repeats:
            event.count += len(repeats)
            event.last_at = repeats[-1].sent.at
        events += _place(request, event, ended)
    # A transaction that has ended with its connection has no ROLLBACK, so add a line for it if one of its
    # statements is shown.
    for transaction in ended:
        if transaction.is_abandoned and any(request in repetitions for request in transaction.statements):
            events.append(_rollback(transaction))
    return events


def _call_of(request: Request) -> str:
    """Return the text of a request, after its protocol and its transaction."""
    number = 0 if request.transaction is None else request.transaction.number
    transaction = f" (tx {number})" if number else ""
    return f"{request.connection.protocol}{transaction} {request.exchange.call}"


def _is_worth_showing(request: Request) -> bool:
    return request.exchange.has_failed or not request.exchange.is_routine


def _has_waited(request: Request) -> bool:
    """Return whether the server has delayed its response, or is still doing so."""
    if not request.exchange.can_wait or request.arrived is None:
        return False
    usual_seconds = LATE_SECONDS if request.is_local else SAME_TIME_SECONDS  # SQLite waits for the disk
    return request.responded is None or request.responded.at - request.arrived.at > usual_seconds


# -- polling --------------------------------------------------------------------------------------


def _fold_polling(requests: list[Request], notable: set[Request]) -> dict[Request, list[Request]]:
    """Return the requests that remain, each with its later repetitions.

    A unit is a transaction, or a request outside of any. A unit that has certainly changed nothing is folded
    into the process's previous one with the same requests, if their outcomes are equal too. It is not folded
    if the process may have changed something in between, or if its thread does so next. A unit with a result
    is not folded across another client's change of its server either, because the result may be stale.
    """
    changes = _changes_by_server(requests)
    units = _units_of(requests)
    precedes_change = _units_before_changes(units)

    remaining: dict[Request, list[Request]] = {}
    # For each process, the units into which a repetition can still be folded, by their repetition keys.
    originals_by_process: dict[object, dict[tuple[object, ...], _Unit]] = {}
    for unit in units:
        first_request = unit[0]
        originals = originals_by_process.setdefault(first_request.connection.client.process, {})
        key = tuple(map(_repetition_key, unit))
        original = originals.get(key)
        is_uneventful = all(_is_uneventful(request) and request not in notable for request in unit)
        may_explain_change = first_request in precedes_change and not first_request.exchange.is_empty
        may_fold = is_uneventful and not may_explain_change
        if may_fold and original is not None and _repeats(original, unit, changes):
            for original_request, repetition in zip(original, unit, strict=True):
                remaining[original_request].append(repetition)
            continue
        remaining.update({request: [] for request in unit})
        if any(item.may_change_state for item in unit):
            originals.clear()
        elif is_uneventful:
            originals[key] = unit
        else:  # the next unit must not be folded across this one, whose outcome may differ
            originals.pop(key, None)
    return remaining


def _units_of(requests: list[Request]) -> list[_Unit]:
    """Group requests by their transaction. A request outside of any is a unit of its own."""
    units: dict[Transaction | Request, _Unit] = {}
    for request in requests:
        units.setdefault(request.transaction or request, []).append(request)
    return list(units.values())


def _units_before_changes(units: Iterable[_Unit]) -> set[Request]:
    """Return the first request of each unit whose thread may change something with its next unit."""
    first_requests: set[Request] = set()
    previous_by_thread: dict[tuple[str, str], Request] = {}
    for unit in units:
        first_request = unit[0]
        thread = (first_request.connection.client.host, first_request.author.thread)
        if thread in previous_by_thread and any(item.may_change_state for item in unit):
            first_requests.add(previous_by_thread[thread])
        previous_by_thread[thread] = first_request
    return first_requests


def _changes_by_server(requests: list[Request]) -> dict[str, list[Moment]]:
    """Return the moments at which the state of each server may have changed, in order."""
    changes: dict[str, list[Moment]] = {}
    for request in requests:
        if request.arrived is not None and (request.may_change_state or request.takes_effect):
            moments = changes.setdefault(request.connection.server.host, [])
            moments += (request.arrived, request.responded or request.arrived)
    for moments in changes.values():
        moments.sort()
    return changes


def _repeats(original: _Unit, unit: _Unit, changes: dict[str, list[Moment]]) -> bool:
    """Return whether a unit only repeats an earlier one.

    Their outcomes must be equal. If they have a result, their server must not have changed in between.
    """
    if _outcomes(original) != _outcomes(unit):
        return False
    if all(request.exchange.is_empty for request in unit):
        return True
    moments = changes.get(unit[0].connection.server.host, [])
    end = unit[-1].responded or unit[-1].sent
    changes_between = bisect_left(moments, end) - bisect_left(moments, original[0].sent)
    return changes_between == 0


def _repetition_key(request: Request) -> object:
    """Return what the repetitions of a request have in common."""
    exchange = request.exchange
    call = _TIME.sub("", exchange.call) if exchange.is_empty else exchange.call
    return request.connection.server.host, call, request.author.line


def _outcomes(unit: _Unit) -> list[str]:
    return [request.exchange.outcome for request in unit]


def _is_uneventful(request: Request) -> bool:
    has_waited_for_lock = request.connection.protocol is Protocol.SQL and _has_waited(request)
    return request.received is not None and not has_waited_for_lock and not request.may_change_state


# -- events ---------------------------------------------------------------------------------------


def _event_of(request: Request, advice: str) -> RequestEvent:
    """Return the event of a request, at the time when it was sent."""
    exchange = request.exchange
    is_statement = request.connection.protocol is Protocol.SQL and exchange.request is not None
    has_succeeded = exchange.response and not exchange.has_failed
    if is_statement and has_succeeded and not exchange.transaction:
        exchange.outcome = f"{exchange.outcome}, autocommit".removeprefix(", ")
    if has_succeeded and request.changes_state and request.transaction and not request.transaction.ended:
        exchange.outcome = f"{exchange.outcome}, uncommitted when the test ended".removeprefix(", ")
    return replace(
        event_of(request, advice),
        call=_call_of(request),
        is_incidental=is_incidental(request),
        objects=objects_of(request) + request.author.objects,
        lock_use=lock_use_of(request),
    )


def _place(request: Request, event: RequestEvent, ended: list[Transaction]) -> Iterator[_Placed]:
    """Complete the event of a request, and yield it with its moment, after its start if it has one.

    The moment is normally when the server read the request. It is when the server responded for HTTP, and for
    a single request that has waited in the server. A request without a response stays at the time when it was
    sent. An event that stands for several repetitions gets no separate start.

    Args:
        ended: The transactions that have ended, in that order.
    """
    if request.responded is None:
        yield request.sent, event
        return
    assert request.arrived is not None
    is_http = request.connection.protocol is Protocol.HTTP
    is_single = event.count == 1
    shows_wait = not is_http and is_single and _has_waited(request)
    if (is_http or request.is_local) and is_single:
        yield (
            request.sent,
            replace(event, is_start=True, has_failed=False, warning="", advice="", is_hit=False),
        )
    elif shows_wait and request.connection.protocol is Protocol.SQL:
        yield request.arrived, _start_of_wait(event, request.arrived)
    moment = request.responded if is_http or request.is_local or shows_wait else request.arrived
    event.at = moment.at
    event.delays = _describe_delays(request, ended, shows_wait=shows_wait)
    yield moment, event


def _start_of_wait(event: RequestEvent, arrived: Moment) -> RequestEvent:
    """Return the event with which a statement begins to wait in the server."""
    lock_use = None if event.lock_use is None else event.lock_use._replace(state=LockState.AWAITED)
    return replace(event, at=arrived.at, is_start=True, warning="", advice="", lock_use=lock_use)


def _describe_delays(request: Request, ended: list[Transaction], *, shows_wait: bool) -> str:
    """Return text such as "sent at 1.200, waited for tx 3 since 1.450" for a request that has a response."""
    assert request.arrived is not None and request.responded is not None
    remarks = []
    left_at = request.left_at or request.sent.at
    if left_at - request.sent.at >= LATE_SECONDS:
        remarks.append(f"called at {request.sent.at:.3f}")
    if request.arrived.at - left_at >= LATE_SECONDS:
        remarks.append(f"sent at {left_at:.3f}")
    if shows_wait:
        blocker = _blocker(request, ended)
        cause = "" if blocker is None else f" for tx {blocker.number}"
        remarks.append(f"waited{cause} since {request.arrived.at:.3f}")
    if request.received is not None and request.received.at - request.responded.at >= LATE_SECONDS:
        remarks.append(f"received at {request.received.at:.3f}")
    return ", ".join(remarks)


def _blocker(request: Request, ended: list[Transaction]) -> Transaction | None:
    """Return the transaction whose end let a waiting statement continue, or None if there is none.

    That is another transaction on the same server that ended just when the statement got its response.
    ``ended`` is sorted by the time of the end.
    """
    if request.connection.protocol is not Protocol.SQL:
        return None
    assert request.responded is not None

    def end_time(transaction: Transaction) -> float:
        assert transaction.ended is not None
        return transaction.ended.at

    first = bisect_left(ended, request.responded.at - SAME_TIME_SECONDS, key=end_time)
    last = bisect_right(ended, request.responded.at, key=end_time)
    for transaction in ended[first:last]:
        is_other = transaction is not request.transaction
        if is_other and transaction.connection.server.host == request.connection.server.host:
            return transaction
    return None


def _rollback(transaction: Transaction) -> _Placed:
    """Return the event for a transaction that has ended with its connection."""
    assert transaction.ended is not None
    connection = transaction.connection
    ending = connection.client.ending
    is_by_client = ending is not None and ending.moment <= transaction.ended
    reason = describe_ending(connection.client) if is_by_client else "its session has ended"
    event = RequestEvent(
        at=transaction.ended.at,
        host=connection.server.host,
        thread=connection.server.process.name,
        began=transaction.ended.at,
        call=f"{Protocol.SQL} (tx {transaction.number}) is rolled back: {reason}",
        server=connection.server.host,
        pattern="is rolled back",
        ends_transaction=True,
        objects=(ObjectId.transaction(transaction.number),),
    )
    just_after_end = transaction.ended._replace(order=transaction.ended.order + 0.5)
    return just_after_end, event
