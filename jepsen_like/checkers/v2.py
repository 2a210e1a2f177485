"""Check the guarantees of the v2 API using its indexes, which totally order all changes.

Operations: a response's index is at least that of every response that preceded the invocation, and higher for
a write. A quorum read sees the key's last change up to its own index. Together, these imply linearizability.
Watches: events start at the requested index, ascend, and omit no known change. TTLs: a key does not expire
early, and in a healed cluster it expires at most one election late.

The history records true time. Fast or jumping clocks weaken the guarantees as described in ``lease``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeAlias

import msgspec

from tercet.sim.objects import Component, ObjectId

from ..history.format import History, Kv, Operation, Response, Watch
from .verdict import Verdict

__all__ = ["check_v2", "validate_v2"]

_SECOND = 1_000_000_000
#: The reason, the operations that show it, and the key.
_Violation: TypeAlias = tuple[str, tuple[Operation, ...], str]


class _Change(msgspec.Struct, frozen=True):
    """A change of a key that is known to have happened."""

    index: int
    value: str | None  # None: the change removed the key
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
    """Check a v2 API history.

    Args:
        bound_seconds: How long a key may outlive its TTL in a healed cluster: failure detection plus an
            election.
    """
    calls = [one for one in history.operations if one.outcome == "ok" and isinstance(one.result, Response)]
    calls.sort(key=lambda one: one.invoke)
    changes = _changes(calls)
    lost = [one for one in history.operations if one.f == "delete" and one.outcome == "info"]
    total = len(history.operations)
    for name, violations in (
        ("linearizability", _index_regressions(calls)),
        ("linearizability", _wrong_reads(calls, changes, lost)),
        ("reliable watch", _watch_violations(history.watches, changes)),
        ("time to live", _ttl_violations(history, calls, bound_seconds)),
    ):
        for reason, core, key in violations:
            objects = (ObjectId.key(key), ObjectId.component(Component.V2))
            return Verdict(
                verdict="invalid",
                checker="v2",
                property=name,
                reason=reason,
                core=core,
                objects=objects,
                total=total,
            )
    return Verdict(verdict="valid", checker="v2", checked=total, total=total)


def _response(operation: Operation) -> Response:
    assert isinstance(operation.result, Response)
    return operation.result


def _changes(calls: Iterable[Operation]) -> dict[str, dict[int, _Change]]:
    """Return the changes of acknowledged writes, by key and index."""
    found: dict[str, dict[int, _Change]] = {}
    for call in calls:
        if call.f != "get":
            (kv,) = _response(call).kvs
            value = None if call.f == "delete" else kv.value
            found.setdefault(kv.key, {})[kv.mod_revision] = _Change(kv.mod_revision, value, call)
    return found


def _index_regressions(calls: list[Operation]) -> Iterator[_Violation]:
    """Yield the responses whose index is lower than one returned before their invocation."""
    completed = sorted(calls, key=lambda one: one.returned or 0)
    newest: Operation | None = None
    position = 0
    for call in calls:
        while position < len(completed) and (completed[position].returned or 0) < call.invoke:
            if newest is None or _response(completed[position]).revision > _response(newest).revision:
                newest = completed[position]
            position += 1
        index = _response(call).revision - (call.f != "get")  # a write must create a new index
        if newest is not None and index < _response(newest).revision:
            yield (
                f"a {call.f} of {call.key!r} returned index {_response(call).revision}, but index "
                f"{_response(newest).revision} had been returned before it was invoked",
                (newest, call),
                call.key,
            )


def _wrong_reads(
    calls: list[Operation], changes: dict[str, dict[int, _Change]], lost: list[Operation]
) -> Iterator[_Violation]:
    """Yield the reads that do not see the last change up to their index.

    A key may be absent at any time if it has a TTL or an indeterminate deletion (``lost``).
    """
    for call in calls:
        if call.f != "get":
            continue
        response = _response(call)
        known = changes.get(call.key, {})
        seen: Kv | None = response.kvs[0] if response.kvs else None
        if seen is not None and seen.mod_revision in known:
            change = known[seen.mod_revision]
            if change.value != seen.value:
                reason = f"{call.key!r} had {seen.value!r} at index {change.index}, not {change.value!r}"
                yield reason, (change.source, call), call.key
        if seen is None and (
            any(change.source.lease for change in known.values())
            or any(one.key == call.key and one.invoke < (call.returned or 0) for one in lost)
        ):
            continue
        since = seen.mod_revision if seen is not None else _last_deletion(known, response.revision)
        for change in known.values():
            if since < change.index <= response.revision and change.value is not None:
                what = "as absent" if seen is None else f"with index {seen.mod_revision}"
                yield (
                    f"a read at index {response.revision} saw {call.key!r} {what} and missed its change at "
                    f"index {change.index}",
                    (change.source, call),
                    call.key,
                )


def _last_deletion(known: dict[int, _Change], index: int) -> int:
    return max((one.index for one in known.values() if one.value is None and one.index <= index), default=0)


def _watch_violations(
    watches: Iterable[Watch], changes: dict[str, dict[int, _Change]]
) -> Iterator[_Violation]:
    """Yield the changes that a watch skipped, repeated or reordered."""
    for watch in watches:
        delivered: dict[int, Kv] = {}
        last = (watch.start_revision or watch.created_revision + 1) - 1
        first = last + 1
        for batch in watch.batches:
            for event in batch.events:
                if event.kv.mod_revision <= last:
                    yield f"a watch received index {event.kv.mod_revision} after {last}", (), event.kv.key
                last = event.kv.mod_revision
                delivered[last] = event.kv
        for key, known in changes.items():
            for change in known.values() if key.startswith(f"{watch.key}/") else ():
                if first <= change.index <= last and delivered.get(change.index) is None:
                    yield (
                        f"a watch from index {first} to {last} missed the change of {key!r} at "
                        f"{change.index}",
                        (change.source,),
                        key,
                    )


def _ttl_violations(history: History, calls: list[Operation], bound_seconds: float) -> Iterator[_Violation]:
    """Yield the keys that expired before their TTL or too long after it."""
    header = history.header
    if header.fast_clocks >= 1:
        return
    attempts: dict[str, list[Operation]] = {}  # attempts to set a TTL that may have succeeded
    for one in history.operations:
        if one.lease and one.outcome != "fail":
            attempts.setdefault(one.key, []).append(one)
    for call in calls:
        given = attempts.get(call.key)
        if call.f != "get" or not given:
            continue
        assert call.returned is not None
        if _response(call).kvs:
            end = max(
                max(header.healed, one.returned or one.invoke) + int((one.lease + bound_seconds) * _SECOND)
                for one in given
            )
            if header.healed and call.invoke > end:
                late = (call.invoke - end) / _SECOND
                reason = f"{call.key!r} still existed {late:.3f} s after its TTL and the bound had passed"
                yield reason, (*given, call), call.key
            continue
        before = [one for one in given if one.returned is not None and one.returned < call.invoke]
        if before:  # an indeterminate write may have set a shorter TTL
            last = [before[-1], *(one for one in given if one.returned is None)]
            expires_at = min(one.invoke + int(one.lease * _SECOND * (1 - header.fast_clocks)) for one in last)
            if call.returned < expires_at:
                early = (expires_at - call.returned) / _SECOND
                yield f"{call.key!r} expired {early:.3f} s before its TTL", (before[-1], call), call.key
