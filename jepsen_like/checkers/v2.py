"""What API 2 promises, checked by its indexes: every change has one, and they are the order of all changes.

Calls: an answer's index is at least that of every answer that was there before the call began; so is the
index of a write, and it is larger. A read through a quorum sees the last change of the key up to its own
index. Together this is linearizability. Watches: what is told begins where it was asked for, rises, and
leaves out nothing that is known to have happened in between. Time: a key with a TTL is not gone before it,
and once everything is healed it does not stay for longer than an election on top.

Times are true ones; what clocks that run fast, or leap, make void is as in ``lease``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeAlias

import msgspec

from ..history.format import History, Kv, Operation, Response, Watch
from .verdict import Verdict

__all__ = ["check_v2", "validate_v2"]

_SECOND = 1_000_000_000
_Broken: TypeAlias = tuple[str, tuple[Operation, ...]]


class _Change(msgspec.Struct, frozen=True):
    """A change of a key that is known to have happened."""

    index: int
    value: str | None  # None: the key was gone after it
    source: Operation


def validate_v2(operation: Operation) -> None:
    """Raise ``ValueError`` for an operation that ``check_v2`` would skip or misread."""
    if operation.f not in ("get", "put", "cas", "delete", "refresh"):
        raise ValueError(f"the v2 model has no operation {operation.f!r}")
    result = operation.result
    is_response = isinstance(result, Response) and (result.kvs or operation.f == "get")
    if operation.outcome == "ok" and not is_response:
        raise ValueError(f"a completed {operation.f} needs a v2 response, got {result!r}")


def check_v2(history: History, *, bound_seconds: float = 4.0) -> Verdict:
    """Check a history of API 2.

    Args:
        bound_seconds: how long a key may outlive its TTL in a healed cluster: an election and its detection.
    """
    calls = [one for one in history.operations if one.outcome == "ok" and isinstance(one.result, Response)]
    calls.sort(key=lambda one: one.invoke)
    changes = _changes(calls)
    lost = [one for one in history.operations if one.f == "delete" and one.outcome == "info"]
    broken = (
        _first(_going_back(calls))
        or _first(_wrong_reads(calls, changes, lost))
        or _first(_missed(history.watches, changes))
        or _first(_out_of_time(history, calls, bound_seconds))
    )
    total = len(history.operations)
    if broken is None:
        return Verdict(verdict="valid", checker="v2", checked=total, total=total)
    return Verdict(verdict="invalid", checker="v2", reason=broken[0], core=broken[1], total=total)


def _first(found: Iterator[_Broken]) -> _Broken | None:
    return next(found, None)


def _told(operation: Operation) -> Response:
    assert isinstance(operation.result, Response)
    return operation.result


def _changes(calls: Iterable[Operation]) -> dict[str, dict[int, _Change]]:
    """By key and index, what writes were told that they have done."""
    found: dict[str, dict[int, _Change]] = {}
    for call in calls:
        if call.f != "get":
            (kv,) = _told(call).kvs
            value = None if call.f == "delete" else kv.value
            found.setdefault(kv.key, {})[kv.mod_revision] = _Change(kv.mod_revision, value, call)
    return found


def _going_back(calls: list[Operation]) -> Iterator[_Broken]:
    """Answers whose index is older than one that was there before the call."""
    answered = sorted(calls, key=lambda one: one.returned or 0)
    newest: Operation | None = None
    place = 0
    for call in calls:
        while place < len(answered) and (answered[place].returned or 0) < call.invoke:
            if newest is None or _told(answered[place]).revision > _told(newest).revision:
                newest = answered[place]
            place += 1
        index = _told(call).revision - (call.f != "get")  # a write's own change is new
        if newest is not None and index < _told(newest).revision:
            yield (
                f"a {call.f} of {call.key!r} was told index {_told(call).revision}, though"
                f" {_told(newest).revision} had been told before it began",
                (newest, call),
            )


def _wrong_reads(
    calls: list[Operation], changes: dict[str, dict[int, _Change]], lost: list[Operation]
) -> Iterator[_Broken]:
    """Reads that do not see the last change up to their index.

    Keys that run out may be gone at any time, and so may those that somebody tried to delete: ``lost`` are
    the deletions without an answer.
    """
    for call in calls:
        if call.f != "get":
            continue
        answer, known = _told(call), changes.get(call.key, {})
        seen: Kv | None = answer.kvs[0] if answer.kvs else None
        if seen is not None and seen.mod_revision in known:
            change = known[seen.mod_revision]
            if change.value != seen.value:
                reason = f"{call.key!r} had {seen.value!r} at index {change.index}, not {change.value!r}"
                yield reason, (change.source, call)
        if seen is None and (
            any(change.source.lease for change in known.values())
            or any(one.key == call.key and one.invoke < (call.returned or 0) for one in lost)
        ):
            continue
        since = seen.mod_revision if seen is not None else _last_deletion(known, answer.revision)
        for change in known.values():
            if since < change.index <= answer.revision and change.value is not None:
                what = "as absent" if seen is None else f"with index {seen.mod_revision}"
                yield (
                    f"at index {answer.revision} {call.key!r} was seen {what}, and not its change at index"
                    f" {change.index}",
                    (change.source, call),
                )


def _last_deletion(known: dict[int, _Change], index: int) -> int:
    return max((one.index for one in known.values() if one.value is None and one.index <= index), default=0)


def _missed(watches: Iterable[Watch], changes: dict[str, dict[int, _Change]]) -> Iterator[_Broken]:
    """Changes that a watch has passed over, told twice or told wrongly."""
    for watch in watches:
        told: dict[int, Kv] = {}
        last = (watch.start_revision or watch.created_revision + 1) - 1
        first = last + 1
        for batch in watch.batches:
            for event in batch.events:
                if event.kv.mod_revision <= last:
                    yield f"a watch was told index {event.kv.mod_revision} after {last}", ()
                last = event.kv.mod_revision
                told[last] = event.kv
        for key, known in changes.items():
            for change in known.values() if key.startswith(f"{watch.key}/") else ():
                if first <= change.index <= last and told.get(change.index) is None:
                    yield (
                        f"a watch from index {first} to {last} was not told of the change of {key!r} at"
                        f" {change.index}",
                        (change.source,),
                    )


def _out_of_time(history: History, calls: list[Operation], bound_seconds: float) -> Iterator[_Broken]:
    """Keys that were gone before their TTL, or stayed for too long after it."""
    header = history.header
    if header.fast_clocks >= 1:
        return
    attempts: dict[str, list[Operation]] = {}  # of giving a key a TTL, successful or not
    for one in history.operations:
        if one.lease and one.outcome != "fail":
            attempts.setdefault(one.key, []).append(one)
    for call in calls:
        given = attempts.get(call.key)
        if call.f != "get" or not given:
            continue
        assert call.returned is not None
        if _told(call).kvs:
            end = max(
                max(header.healed, one.returned or one.invoke) + int((one.lease + bound_seconds) * _SECOND)
                for one in given
            )
            if header.healed and call.invoke > end:
                late = (call.invoke - end) / _SECOND
                reason = f"{call.key!r} was still there {late:.3f} s after its time and the bound"
                yield reason, (*given, call)
            continue
        before = [one for one in given if one.returned is not None and one.returned < call.invoke]
        if before:  # what has no answer may have given it less time
            last = [before[-1], *(one for one in given if one.returned is None)]
            lives = min(one.invoke + int(one.lease * _SECOND * (1 - header.fast_clocks)) for one in last)
            if call.returned < lives:
                early = (lives - call.returned) / _SECOND
                yield f"{call.key!r} was gone {early:.3f} s before its time", (before[-1], call)
