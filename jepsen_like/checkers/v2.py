"""Check the guarantees of the v2 API using its indexes, which totally order all changes.

Operations: a response's index is at least that of every response that preceded the invocation, and higher for
a write. A quorum read sees the key's last change up to its own index. Together, these imply linearizability.
Watches: events start at the requested index, ascend, and omit no known change. TTLs: a key does not expire
early, and in a healed cluster it expires at most one election late.

The history records true time. Fast or jumping clocks weaken the guarantees as described in ``lease``.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec

from tercet.sim.common.objects import Component, ObjectId

from ..history.format import History, Operation, Response, Watch
from .verdict import Verdict

_SECOND = 1_000_000_000


class _Violation(NamedTuple):
    """A broken guarantee, the operations that show it, and the key that it concerns."""

    reason: str
    core: tuple[Operation, ...]
    key: str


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
    calls = [
        call for call in history.operations if call.outcome == "ok" and isinstance(call.result, Response)
    ]
    calls.sort(key=lambda call: call.invoke)
    changes = _changes(calls)
    indeterminate_deletes = [
        call for call in history.operations if call.f == "delete" and call.outcome == "info"
    ]
    total = len(history.operations)
    for name, violations in (
        ("linearizability", _index_regressions(calls)),
        ("linearizability", _wrong_reads(calls, changes, indeterminate_deletes)),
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
    changes: dict[str, dict[int, _Change]] = {}
    for call in calls:
        if call.f != "get":
            (kv,) = _response(call).kvs
            value = None if call.f == "delete" else kv.value
            changes.setdefault(kv.key, {})[kv.mod_revision] = _Change(kv.mod_revision, value, call)
    return changes


def _index_regressions(calls: list[Operation]) -> Iterator[_Violation]:
    """Yield the responses whose index is lower than one returned before their invocation.

    ``calls`` must be sorted by invocation.
    """
    not_yet_returned = deque(sorted(calls, key=lambda call: call.returned or 0))
    newest: Operation | None = None  # the call with the highest index among those that have returned
    for call in calls:
        while not_yet_returned and (not_yet_returned[0].returned or 0) < call.invoke:
            earlier = not_yet_returned.popleft()
            if newest is None or _response(earlier).revision > _response(newest).revision:
                newest = earlier
        if newest is None:
            continue
        lowest_allowed = _response(newest).revision
        if call.f != "get":
            lowest_allowed += 1  # a write must create a new index
        if _response(call).revision < lowest_allowed:
            yield _Violation(
                f"a {call.f} of {call.key!r} returned index {_response(call).revision}, but index "
                f"{_response(newest).revision} had been returned before it was invoked",
                (newest, call),
                call.key,
            )


def _wrong_reads(
    calls: list[Operation], changes: dict[str, dict[int, _Change]], indeterminate_deletes: list[Operation]
) -> Iterator[_Violation]:
    """Yield the reads that return a wrong value, or that miss a change up to their index.

    A key may be absent at any time if it has a TTL or an indeterminate deletion.
    """
    for call in calls:
        if call.f != "get":
            continue
        response = _response(call)
        key_changes = changes.get(call.key, {})
        if response.kvs:
            seen = response.kvs[0]
            change = key_changes.get(seen.mod_revision)
            if change is not None and change.value != seen.value:
                reason = f"{call.key!r} had {seen.value!r} at index {change.index}, not {change.value!r}"
                yield _Violation(reason, (change.source, call), call.key)
            yield from _missed_changes(
                call, key_changes, seen.mod_revision, f"with index {seen.mod_revision}"
            )
        elif not _may_have_vanished(call, key_changes, indeterminate_deletes):
            deleted_at = _last_deletion(key_changes, response.revision)
            yield from _missed_changes(call, key_changes, deleted_at, "as absent")


def _may_have_vanished(
    read: Operation, key_changes: dict[int, _Change], indeterminate_deletes: list[Operation]
) -> bool:
    """Return whether a TTL or an indeterminate deletion can have removed the key before a read returned."""
    has_ttl = any(change.source.lease for change in key_changes.values())  # ``lease`` holds the TTL
    return has_ttl or any(
        delete.key == read.key and delete.invoke < (read.returned or 0) for delete in indeterminate_deletes
    )


def _missed_changes(
    read: Operation, key_changes: dict[int, _Change], seen_index: int, seen_as: str
) -> Iterator[_Violation]:
    """Yield a violation for each change after ``seen_index`` up to the index of the response.

    ``seen_as`` describes the key's state in the response, for the message.
    """
    read_index = _response(read).revision
    for change in key_changes.values():
        if seen_index < change.index <= read_index:
            yield _Violation(
                f"a read at index {read_index} saw {read.key!r} {seen_as} and missed its change at "
                f"index {change.index}",
                (change.source, read),
                read.key,
            )


def _last_deletion(key_changes: dict[int, _Change], index: int) -> int:
    """Return the index of a key's last known deletion up to ``index``, or 0."""
    deletions = [change.index for change in key_changes.values() if change.value is None]
    return max((deletion for deletion in deletions if deletion <= index), default=0)


def _watch_violations(
    watches: Iterable[Watch], changes: dict[str, dict[int, _Change]]
) -> Iterator[_Violation]:
    """Yield the changes that a watch skipped, repeated or reordered."""
    for watch in watches:
        delivered: set[int] = set()
        first = watch.start_revision or watch.created_revision + 1
        last = first - 1
        for batch in watch.batches:
            for event in batch.events:
                index = event.kv.mod_revision
                if index <= last:
                    yield _Violation(f"a watch received index {index} after {last}", (), event.kv.key)
                last = index
                delivered.add(index)
        for key, key_changes in changes.items():
            if not key.startswith(f"{watch.key}/"):
                continue
            for index, change in key_changes.items():
                if first <= index <= last and index not in delivered:
                    reason = f"a watch from index {first} to {last} missed the change of {key!r} at {index}"
                    yield _Violation(reason, (change.source,), key)


def _ttl_violations(history: History, calls: list[Operation], bound_seconds: float) -> Iterator[_Violation]:
    """Yield the keys that expired before their TTL or too long after it."""
    header = history.header
    if header.fast_clocks >= 1:
        return  # clocks may have jumped
    # By key, the attempts to set a TTL that may have succeeded. Their ``lease`` is the TTL in seconds.
    attempts: dict[str, list[Operation]] = {}
    for operation in history.operations:
        if operation.lease and operation.outcome != "fail":
            attempts.setdefault(operation.key, []).append(operation)
    for call in calls:
        if call.f != "get" or call.key not in attempts:
            continue
        if _response(call).kvs:
            yield from _late_expiry(call, attempts[call.key], header.healed, bound_seconds)
        else:
            yield from _early_expiry(call, attempts[call.key], header.fast_clocks)


def _late_expiry(
    read: Operation, attempts: list[Operation], healed: int, bound_seconds: float
) -> Iterator[_Violation]:
    """Yield a violation if a read found its key although every TTL that it may have had is long over."""
    if not healed:
        return
    deadline = 0
    for attempt in attempts:
        start = max(healed, attempt.returned or attempt.invoke)
        deadline = max(deadline, start + int((attempt.lease + bound_seconds) * _SECOND))
    if read.invoke > deadline:
        late = (read.invoke - deadline) / _SECOND
        reason = f"{read.key!r} still existed {late:.3f} s after its TTL and the bound had passed"
        yield _Violation(reason, (*attempts, read), read.key)


def _early_expiry(read: Operation, attempts: list[Operation], fast_clocks: float) -> Iterator[_Violation]:
    """Yield a violation if a read missed its key although the last acknowledged TTL cannot be over."""
    assert read.returned is not None
    acknowledged = [call for call in attempts if call.returned is not None and call.returned < read.invoke]
    if not acknowledged:
        return
    latest = acknowledged[-1]
    indeterminate = [call for call in attempts if call.returned is None]  # may have set a shorter TTL
    expires_at = min(
        call.invoke + int(call.lease * _SECOND * (1 - fast_clocks)) for call in (latest, *indeterminate)
    )
    if read.returned < expires_at:
        early = (expires_at - read.returned) / _SECOND
        yield _Violation(f"{read.key!r} expired {early:.3f} s before its TTL", (latest, read), read.key)
