"""Check etcd's watch guarantees against the order of writes that the history establishes.

- Ordered: revisions never decrease.
- Unique: no event is delivered twice.
- Atomic: all events of a revision are in one batch.
- Reliable: no event between the start and the last reported revision is missing.
- Resumable: a watch from an older revision starts exactly there.
- Bookmarkable: a progress notification for revision R follows every event up to R, and resuming at R + 1
  repeats nothing: R is not below an earlier event or notification, and R + 1 is not below the start revision.

The checker also verifies prev_kv, is_create and filters.

The reference is a replay of the acknowledged writes and of the search's choices for unclaimed revisions.
Where indeterminate writes are indistinguishable, watch events decide the choice, because they are evidence in
``etcd_evidence``. Where there was no event, its absence counts against the choice, not against the watch,
unless no other choice remains. If the search reached a limit before it found choices that agree with the
watches, a disagreement makes the verdict unknown.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from typing import NamedTuple

import msgspec

from tercet.sim.ddmin import ddmin
from tercet.sim.objects import ObjectId

from ..history.etcd_model import execute
from ..history.etcd_ranges import Store, Version, format_version, in_range
from ..history.format import History, Kv, Operation, Watch, WatchBatch, WatchEvent
from .auto_compaction import compactions_of, highest_compacted
from .etcd import EtcdCheck
from .etcd_evidence import covered_revision, covered_revisions
from .verdict import Verdict

__all__ = ["Change", "changes", "check_watches", "without_progress"]


class Change(msgspec.Struct, frozen=True, gc=False):
    """The change of one key in one revision. None means that the key is absent.

    ``guessed``: the change was not observed, so the search picked one of several possible indeterminate
    writes.
    """

    revision: int
    key: str
    before: Version | None
    after: Version | None
    operation: Operation | None = None
    guessed: bool = False


def changes(found: EtcdCheck) -> list[Change]:
    """Return all changes in revision order, as established by a valid check."""
    facts = found.facts
    assert facts is not None, "a valid check keeps its facts"
    store: Store = {}
    log: list[Change] = []
    for revision in range(facts.start + 1, facts.last + 1):
        operation = facts.written.get(revision) or found.gaps.get(revision)
        if operation is None:
            continue
        effects, _ = execute(operation, store, revision - 1)
        seen = facts.evidence.get(revision, {})
        certain = revision in facts.written or any(value is not None for value in seen.values())
        for key, after in effects:
            guessed = not certain and key not in seen
            log.append(Change(revision, key, store.get(key), after, operation, guessed))
            if after is None:
                del store[key]
            else:
                store[key] = after
    return log


def check_watches(history: History, found: EtcdCheck) -> Verdict:
    """Check every watch of a history whose operations were found valid."""
    log = changes(found)
    compactions = compactions_of(history)
    # No choice explains the missing events of the doubted watches, so guessed changes count against them too.
    chosen = [msgspec.structs.replace(change, guessed=False) for change in log if found.doubted]
    compared = [(watch, log) for watch in history.watches] + [(watch, chosen) for watch in found.doubted]
    # If the store has other writers, a watch may report changes that no recorded operation made.
    closed = history.header.closed
    is_undecided = False
    if found.watch_limit is not None:
        is_undecided = any(any(_violations(watch, log, compactions, closed=closed)) for watch, _ in compared)
        # Without a reference, only the guarantees remain that hold in every order.
        compared = [(watch, []) for watch in history.watches]
        closed = False
    for watch, expected in compared:
        violation = next(_violations(watch, expected, compactions, closed=closed), None)
        if violation is not None:
            change = violation.change
            time = _first_wrong_batch(watch, expected, compactions, closed=closed)
            check = partial(_violations, log=expected, compactions=compactions, closed=closed)
            evidence = _evidence(watch, violation, check, time)
            shown = {event.kv.mod_revision for batch in evidence.batches for event in batch.events}
            writes = {one.revision: one.operation for one in expected if one.revision in shown}
            core = (
                tuple(filter(None, writes.values()))
                if change is None or not change.operation
                else (change.operation,)
            )
            return Verdict(
                verdict="invalid",
                checker="watch",
                property=violation.guarantee,
                reason=f"the watch of process {watch.process} on {watch.key!r} is wrong: {violation.text}",
                core=core,
                watch=evidence,
                time=time,
                objects=violation.objects,
                expected=violation.expected,
                seen=violation.seen,
                total=len(history.watches),
                checked=history.watches.index(watch),
            )
    if is_undecided:
        reason = f"the search found no order of the writes that agrees with the watches: {found.watch_limit}"
        return Verdict(verdict="unknown", checker="watch", reason=reason, total=len(history.watches))
    return Verdict(verdict="valid", checker="watch", checked=len(history.watches), total=len(history.watches))


def without_progress(history: History) -> History:
    """Return the history without progress notifications."""
    delivered = (
        msgspec.structs.replace(watch, batches=tuple(batch for batch in watch.batches if batch.events))
        for watch in history.watches
    )
    return msgspec.structs.replace(history, watches=tuple(delivered))


class _Violation(NamedTuple):
    """A broken guarantee. ``key`` and ``revision`` locate the event that is wrong or missing."""

    guarantee: str
    text: str
    revision: int
    key: str | None = None  # None: it concerns no single event
    change: Change | None = None  # what the event should have been, if that is known
    expected: str = ""
    seen: str = ""

    @property
    def objects(self) -> tuple[ObjectId, ...]:
        revision = ObjectId.revision(self.revision)
        return (revision,) if self.key is None else (ObjectId.key(self.key), revision)


def _violations(
    watch: Watch, log: list[Change], compactions: list[tuple[int, int]], *, closed: bool
) -> Iterator[_Violation]:
    if watch.undelivered:
        text = f"revision {watch.undelivered} was never delivered, even after all faults had healed"
        yield _Violation("reliable", text, watch.undelivered)
    yield from _order(watch)
    yield from _bookmarks(watch)
    yield from _progress_regressions(watch)
    yield from _against_the_log(watch, log, compactions, closed=closed)


def _single_events(batch: WatchBatch) -> list[tuple[WatchEvent, ...]]:
    return [(event,) for event in batch.events] or [()]


def _evidence(
    watch: Watch, violation: _Violation, check: Callable[[Watch], Iterator[_Violation]], time: int
) -> Watch:
    """Return the watch with only the events that show this violation, and the response at ``time``."""
    items = [(batch, events) for batch in watch.batches for events in _single_events(batch)]
    first_wrong = [position for position, (batch, _) in enumerate(items) if batch.time == time][:1]

    def with_only(positions: list[int]) -> Watch:
        groups = groupby(
            (items[position] for position in sorted({*positions, *first_wrong})), lambda item: item[0]
        )
        batches = (
            msgspec.structs.replace(batch, events=tuple(event for _, events in group for event in events))
            for batch, group in groups
        )
        return msgspec.structs.replace(watch, batches=tuple(batches))

    return with_only(
        ddmin(range(len(items)), lambda rest, _: rest if violation in check(with_only(rest)) else None)
    )


def _first_wrong_batch(
    watch: Watch, log: list[Change], compactions: list[tuple[int, int]], *, closed: bool
) -> int:
    """Return the time of the batch that makes the watch invalid, or 0 if it only stops delivering."""

    def is_invalid(last: int) -> bool:
        prefix = msgspec.structs.replace(watch, batches=watch.batches[: last + 1], undelivered=0)
        return any(_violations(prefix, log, compactions, closed=closed))

    position = bisect_left(range(len(watch.batches)), True, key=is_invalid)
    return watch.batches[position].time if position < len(watch.batches) else 0


def _order(watch: Watch) -> Iterator[_Violation]:
    last = 0
    finished = 0
    delivered: set[tuple[int, str]] = set()
    for batch in watch.batches:
        for event in batch.events:
            revision = event.kv.mod_revision
            key = event.kv.key
            if (revision, key) in delivered:
                yield _Violation(
                    "unique", f"{key!r} at revision {revision} was delivered twice", revision, key
                )
            delivered.add((revision, key))
            if revision < last:
                yield _Violation("ordered", f"revision {revision} was delivered after {last}", revision, key)
            if revision <= finished:
                yield _Violation("atomic", f"revision {revision} was split across two batches", revision, key)
            last = max(last, revision)
        finished = last


def _bookmarks(watch: Watch) -> Iterator[_Violation]:
    progress = 0
    for batch in watch.batches:
        for event in batch.events:
            if event.kv.mod_revision <= progress:
                kv = event.kv
                text = _premature_progress(progress, kv.key, kv.mod_revision, "arrived later")
                yield _Violation("bookmarkable", text, kv.mod_revision, kv.key)
        if not batch.events:
            progress = max(progress, batch.revision)


def _progress_regressions(watch: Watch) -> Iterator[_Violation]:
    """Yield the progress notifications after which a client would resume at an earlier revision."""
    first = covered_revisions(watch).start
    reached = 0
    for batch in watch.batches:
        if not batch.events:
            text = f"progress regressed to revision {batch.revision}, below"
            if batch.revision < reached:
                text += f" revision {reached}, which it had already reached"
                yield _Violation("monotonic progress", text, reached)
            elif batch.revision + 1 < first:
                yield _Violation("monotonic progress", f"{text} its start revision {first}", first)
        reached = max(reached, covered_revision(batch))


def _premature_progress(progress: int, key: str, revision: int, then: str) -> str:
    """Describe a premature progress notification. Late and lost events share the text and the cause."""
    return (
        f"after a progress notification for revision {progress}, {key!r} at revision {revision} was still "
        f"undelivered; it {then}"
    )


def _against_the_log(
    watch: Watch, log: list[Change], compactions: list[tuple[int, int]], *, closed: bool
) -> Iterator[_Violation]:
    revisions = covered_revisions(watch)
    first = revisions.start
    covered = revisions.stop - 1
    expected = [
        change
        for change in log
        if first <= change.revision <= covered
        and in_range(change.key, watch.key, watch.range_end)
        and ("delete" if change.after is None else "put") not in watch.filters
    ]
    by_position = {(change.revision, change.key): change for change in expected}
    delivered: set[tuple[int, str]] = set()
    for batch in watch.batches:
        for event in batch.events:
            position = (event.kv.mod_revision, event.kv.key)
            delivered.add(position)
            if event.kv.mod_revision < first:
                text = f"it starts at revision {first}, but delivered revision {position[0]}"
                yield _Violation("resumable", text, *position)
                continue
            if event.f in watch.filters:
                yield _Violation("filtered", f"it delivered a {event.f} that its filters exclude", *position)
                continue
            change = by_position.get(position)
            if change is None:
                if closed:
                    text = f"it delivered {position[1]!r} at revision {position[0]}, which no operation wrote"
                    yield _Violation("reliable", text, *position)
                continue
            compacted = position[0] <= highest_compacted(compactions, batch.time) and event.prev is None
            yield from _event(event, change, watch.prev_kv and not compacted)
    last = max((revision for revision, _ in delivered), default=0)
    for change in expected:
        key = change.key
        revision = change.revision
        if (revision, key) in delivered or change.guessed:
            continue
        if change.after is None and revision == first:
            guarantee = "reliable start"
            text = f"the deletion of {key!r} at revision {revision}, its start revision, is missing"
            seen = "no such event"
        elif revision > last:
            guarantee = "bookmarkable"
            text = _premature_progress(covered, key, revision, "never arrived")
            seen = f"no such event, but progress up to revision {covered}"
        else:
            guarantee = "reliable"
            text = f"{key!r} at revision {revision} is missing, but revision {last} was delivered"
            seen = f"no such event, but one of revision {last}"
        yield _Violation(guarantee, text, revision, key, change, f"an event for {_describe(change)}", seen)


def _describe(change: Change) -> str:
    return (
        f"the {'deletion' if change.after is None else 'put'} of {change.key!r} at revision {change.revision}"
    )


def _version(kv: Kv) -> Version:
    return kv.value, kv.create_revision, kv.mod_revision, kv.version, kv.lease


def _event(event: WatchEvent, change: Change, prev_kv: bool) -> Iterator[_Violation]:
    """Compare one event with the actual change. The previous value may be omitted after compaction."""
    kv = event.kv
    if (event.f == "delete") != (change.after is None):
        text = f"it delivered a {event.f} of {kv.key!r} at revision {kv.mod_revision}, "
        text += "which is the wrong event type"
        yield _wrong_event(change, "reliable", text, _describe(change), f"a {event.f}")
        return
    if change.after is not None:
        if _version(kv) != change.after:
            created = kv.create_revision == kv.mod_revision
            guarantee = "correct is_create" if created != (change.before is None) else "reliable"
            expected = format_version(change.after)
            seen = format_version(_version(kv))
            yield _wrong_event(
                change, guarantee, f"{kv.key!r} was delivered as {seen}, expected {expected}", expected, seen
            )
    elif _version(kv) != ("", 0, kv.mod_revision, 0, 0):
        seen = format_version(_version(kv))
        text = f"the deletion of {kv.key!r} was delivered with {seen}"
        yield _wrong_event(change, "reliable", text, "only the key and the revision", seen)
    if prev_kv:
        delivered = None if event.prev is None else _version(event.prev)
        if delivered != change.before:
            expected = format_version(change.before)
            seen = format_version(delivered)
            text = (
                f"the previous value of {kv.key!r} at revision {kv.mod_revision} was delivered as "
                f"{seen}, expected {expected}"
            )
            yield _wrong_event(change, "correct prev_kv", text, expected, seen)


def _wrong_event(change: Change, guarantee: str, text: str, expected: str, seen: str) -> _Violation:
    return _Violation(guarantee, text, change.revision, change.key, change, expected, seen)
