"""Check etcd's watch guarantees against the order of writes that the history establishes.

- Ordered: revisions never decrease.
- Unique: no event is delivered twice.
- Atomic: all events of a revision are in one batch.
- Reliable: no event between the start and the last reported revision is missing.
- Resumable: a watch from an older revision starts exactly there.
- Bookmarkable: a progress notification for revision R follows every event up to R, and resuming at R + 1
  repeats nothing: R is not below an earlier event or notification, and R + 1 is not below the start revision.

The checker also verifies prev_kv, is_create and filters.

The reference is a replay of the acknowledged writes and of the search's choices for gaps.
Where indeterminate writes are indistinguishable, watch events decide the choice, because they are evidence in
``etcd_evidence``. Where there was no event, its absence counts against the choice, not against the watch,
unless no other choice remains. If the search reached a limit before it found choices that agree with the
watches, a disagreement makes the verdict unknown.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from itertools import accumulate, groupby
from operator import itemgetter
from typing import NamedTuple

import msgspec

from tercet.sim.common.ddmin import ddmin
from tercet.sim.common.objects import ObjectId

from ..history.etcd_model import execute
from ..history.etcd_ranges import KeyState, Store, format_state, in_range, state_of
from ..history.format import History, Kv, Operation, Watch, WatchBatch, WatchEvent
from .auto_compaction import compactions_of, highest_compacted
from .etcd import EtcdCheck
from .etcd_evidence import covered_revision, covered_revisions
from .verdict import Verdict


class Change(msgspec.Struct, frozen=True, gc=False):
    """The change of one key in one revision. None means that the key is absent.

    ``guessed``: the change was not observed, so the search picked one of several possible indeterminate
    writes.
    """

    revision: int
    key: str
    before: KeyState | None
    after: KeyState | None
    operation: Operation | None = None
    guessed: bool = False


def changes(check: EtcdCheck) -> list[Change]:
    """Return all changes in revision order, as established by a valid check."""
    evidence = check.evidence
    assert evidence is not None, "a valid check has evidence"
    store: Store = {}
    log: list[Change] = []
    for revision in range(evidence.start + 1, evidence.last + 1):
        operation = evidence.writes.get(revision) or check.gaps.get(revision)
        if operation is None:  # a writer outside the history has created this revision
            continue
        effects, _ = execute(operation, store, revision - 1)
        observed = evidence.observed_changes.get(revision, {})
        # Values are unique, so an observed put identifies its writer. An observed deletion does not.
        is_writer_known = revision in evidence.writes or any(value is not None for value in observed.values())
        for key, after in effects:
            guessed = not is_writer_known and key not in observed
            log.append(Change(revision, key, store.get(key), after, operation, guessed))
            if after is None:
                del store[key]
            else:
                store[key] = after
    return log


def check_watches(history: History, check: EtcdCheck) -> Verdict:
    """Check every watch of a history whose operations were found valid."""
    log = changes(check)
    compactions = compactions_of(history)
    reference = _Reference(log, compactions, is_complete=history.header.closed)
    comparisons = [(watch, reference) for watch in history.watches]
    if check.doubted:
        # No choice explains the missing events of these watches, so guessed changes count against them too.
        certain_log = [msgspec.structs.replace(change, guessed=False) for change in log]
        comparisons += [(watch, reference._replace(log=certain_log)) for watch in check.doubted]
    is_undecided = False
    if check.watch_limit is not None:
        # The search gave up, so the log may have the wrong order, and a disagreement with it proves nothing.
        is_undecided = any(any(_violations(watch, reference)) for watch, _ in comparisons)
        # Against an empty log, only the guarantees are checked that hold in every order.
        empty = _Reference([], compactions, is_complete=False)
        comparisons = [(watch, empty) for watch in history.watches]
    total = len(history.watches)
    for watch, expected in comparisons:
        violation = next(_violations(watch, expected), None)
        if violation is not None:
            verdict = _invalid(watch, violation, expected)
            return msgspec.structs.replace(verdict, checked=history.watches.index(watch), total=total)
    if is_undecided:
        reason = f"the search found no order of the writes that agrees with the watches: {check.watch_limit}"
        return Verdict(verdict="unknown", checker="watch", reason=reason, total=total)
    return Verdict(verdict="valid", checker="watch", checked=total, total=total)


def without_progress(history: History) -> History:
    """Return the history without progress notifications."""
    delivered = (
        msgspec.structs.replace(watch, batches=tuple(batch for batch in watch.batches if batch.events))
        for watch in history.watches
    )
    return msgspec.structs.replace(history, watches=tuple(delivered))


class _Reference(NamedTuple):
    """The truth that a watch is compared with."""

    log: list[Change]
    compactions: list[tuple[int, int]]  # see ``compactions_of``
    is_complete: bool  # if not, other writers may have made changes that the log lacks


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


def _violations(watch: Watch, reference: _Reference) -> Iterator[_Violation]:
    """Yield every guarantee that a watch breaks, starting with those that need no reference."""
    if watch.undelivered:
        text = f"revision {watch.undelivered} was never delivered, even after all faults had healed"
        yield _Violation("reliable", text, watch.undelivered)
    yield from _order_violations(watch)
    yield from _bookmark_violations(watch)
    yield from _progress_regressions(watch)
    expected = _expected_changes(watch, reference.log)
    yield from _wrong_events(watch, expected, reference)
    yield from _missing_events(watch, expected)


def _invalid(watch: Watch, violation: _Violation, reference: _Reference) -> Verdict:
    """Return the verdict for a violation, with only the events and the writes that show it."""
    time = _time_of_first_wrong_batch(watch, reference)
    minimal = _minimal_watch(watch, violation, reference, time)
    if violation.change is not None and violation.change.operation is not None:
        core = [violation.change.operation]
    else:
        revisions = {event.kv.mod_revision for batch in minimal.batches for event in batch.events}
        writers = {
            change.revision: change.operation for change in reference.log if change.revision in revisions
        }
        core = [writer for writer in writers.values() if writer is not None]
    return Verdict(
        verdict="invalid",
        checker="watch",
        property=violation.guarantee,
        reason=f"the watch of process {watch.process} on {watch.key!r} is wrong: {violation.text}",
        core=tuple(core),
        watch=minimal,
        time=time,
        objects=violation.objects,
        expected=violation.expected,
        seen=violation.seen,
    )


def _single_events(batch: WatchBatch) -> list[tuple[WatchEvent, ...]]:
    """Split a batch into parts of one event each. A progress notification is one part without events."""
    return [(event,) for event in batch.events] or [()]


def _minimal_watch(watch: Watch, violation: _Violation, reference: _Reference, time: int) -> Watch:
    """Return the watch with only the events that show this violation, found by delta debugging.

    The first event of the response at ``time`` is always kept, because that response made the watch invalid.
    """
    parts = [(batch, events) for batch in watch.batches for events in _single_events(batch)]
    always_kept = [position for position, (batch, _) in enumerate(parts) if batch.time == time][:1]

    def with_only(positions: list[int]) -> Watch:
        """Return the watch with only the parts at these positions, each in its original batch."""
        kept = [parts[position] for position in sorted({*positions, *always_kept})]
        batches = []
        for batch, batch_parts in groupby(kept, key=itemgetter(0)):
            events = tuple(event for _, part_events in batch_parts for event in part_events)
            batches.append(msgspec.structs.replace(batch, events=events))
        return msgspec.structs.replace(watch, batches=tuple(batches))

    def attempt(rest: list[int], removed: list[int]) -> list[int] | None:
        return rest if violation in _violations(with_only(rest), reference) else None

    return with_only(ddmin(range(len(parts)), attempt))


def _time_of_first_wrong_batch(watch: Watch, reference: _Reference) -> int:
    """Return the time of the batch that makes the watch invalid, or 0 if it only stops delivering."""

    def is_invalid(last: int) -> bool:
        prefix = msgspec.structs.replace(watch, batches=watch.batches[: last + 1], undelivered=0)
        return any(_violations(prefix, reference))

    position = bisect_left(range(len(watch.batches)), True, key=is_invalid)
    return watch.batches[position].time if position < len(watch.batches) else 0


def _order_violations(watch: Watch) -> Iterator[_Violation]:
    """Yield the events that are repeated, out of order, or apart from the rest of their revision."""
    highest = 0
    highest_in_earlier_batches = 0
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
            if revision < highest:
                yield _Violation(
                    "ordered", f"revision {revision} was delivered after {highest}", revision, key
                )
            if revision <= highest_in_earlier_batches:
                yield _Violation("atomic", f"revision {revision} was split across two batches", revision, key)
            highest = max(highest, revision)
        highest_in_earlier_batches = highest


def _bookmark_violations(watch: Watch) -> Iterator[_Violation]:
    """Yield the events that arrived after a progress notification that covers them."""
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


def _expected_changes(watch: Watch, log: list[Change]) -> list[Change]:
    """Return the changes that match a watch's keys and filters, in the revisions that it covers."""
    revisions = covered_revisions(watch)
    return [
        change
        for change in log
        if change.revision in revisions
        and in_range(change.key, watch.key, watch.range_end)
        and ("delete" if change.after is None else "put") not in watch.filters
    ]


def _wrong_events(watch: Watch, expected: list[Change], reference: _Reference) -> Iterator[_Violation]:
    """Yield the delivered events that the watch did not request, or that differ from their changes."""
    first = covered_revisions(watch).start
    by_revision_and_key = {(change.revision, change.key): change for change in expected}
    for batch in watch.batches:
        for event in batch.events:
            revision = event.kv.mod_revision
            key = event.kv.key
            change = by_revision_and_key.get((revision, key))
            if revision < first:
                text = f"it starts at revision {first}, but delivered revision {revision}"
                yield _Violation("resumable", text, revision, key)
            elif event.f in watch.filters:
                yield _Violation(
                    "filtered", f"it delivered a {event.f} that its filters exclude", revision, key
                )
            elif change is not None:
                # A compaction at the event's revision or later removes the previous value.
                may_be_compacted = revision <= highest_compacted(reference.compactions, batch.time)
                is_prev_excused = may_be_compacted and event.prev is None
                yield from _event_violations(event, change, check_prev=watch.prev_kv and not is_prev_excused)
            elif reference.is_complete:
                text = f"it delivered {key!r} at revision {revision}, which no operation wrote"
                yield _Violation("reliable", text, revision, key)


def _missing_events(watch: Watch, expected: list[Change]) -> Iterator[_Violation]:
    """Yield the expected changes that the watch did not deliver, unless the search only guessed them.

    Each violation names the first response that has passed the change, because the story ends there.
    """
    revisions = covered_revisions(watch)
    covered_so_far = list(accumulate(map(covered_revision, watch.batches), max))
    delivered = {(event.kv.mod_revision, event.kv.key) for batch in watch.batches for event in batch.events}
    for change in expected:
        key = change.key
        revision = change.revision
        if (revision, key) in delivered or change.guessed:
            continue
        passing = watch.batches[bisect_left(covered_so_far, revision)]
        if change.after is None and revision == revisions.start:
            # Some etcd versions have this bug. Its own name lets ``campaign.known_issues`` recognize it.
            guarantee = "reliable start"
            text = f"the deletion of {key!r} at revision {revision}, its start revision, is missing"
            seen = "no such event"
        elif not passing.events:
            guarantee = "bookmarkable"
            text = _premature_progress(passing.revision, key, revision, "never arrived")
            seen = f"no such event, but progress up to revision {passing.revision}"
        else:
            guarantee = "reliable"
            passed = (event.kv.mod_revision for event in passing.events)
            following = min(number for number in passed if number >= revision)
            text = f"{key!r} at revision {revision} is missing, but revision {following} was delivered"
            seen = f"no such event, but one of revision {following}"
        yield _Violation(guarantee, text, revision, key, change, f"an event for {_describe(change)}", seen)


def _describe(change: Change) -> str:
    kind = "deletion" if change.after is None else "put"
    return f"the {kind} of {change.key!r} at revision {change.revision}"


def _event_violations(event: WatchEvent, change: Change, *, check_prev: bool) -> Iterator[_Violation]:
    """Compare one event with the actual change, and with ``check_prev`` also its previous value."""
    kv = event.kv
    if (event.f == "delete") != (change.after is None):
        text = f"it delivered a {event.f} of {kv.key!r} at revision {kv.mod_revision}, "
        text += "which is the wrong event type"
        yield _wrong_event(change, "reliable", text, _describe(change), f"a {event.f}")
        return
    if change.after is None:
        yield from _deletion_violations(kv, change)
    else:
        yield from _put_violations(kv, change)
    if check_prev:
        yield from _prev_kv_violations(event, change)


def _put_violations(kv: Kv, change: Change) -> Iterator[_Violation]:
    """Yield a violation if the key in a put event differs from its state after the change."""
    if state_of(kv) == change.after:
        return
    claims_creation = kv.create_revision == kv.mod_revision
    is_creation = change.before is None
    guarantee = "reliable" if claims_creation == is_creation else "correct is_create"
    expected = format_state(change.after)
    seen = format_state(state_of(kv))
    text = f"{kv.key!r} was delivered as {seen}, expected {expected}"
    yield _wrong_event(change, guarantee, text, expected, seen)


def _deletion_violations(kv: Kv, change: Change) -> Iterator[_Violation]:
    """Yield a violation if a delete event has more than the key and the revision of the deletion."""
    if state_of(kv) != KeyState("", create_revision=0, mod_revision=kv.mod_revision, version=0, lease=0):
        seen = format_state(state_of(kv))
        text = f"the deletion of {kv.key!r} was delivered with {seen}"
        yield _wrong_event(change, "reliable", text, "only the key and the revision", seen)


def _prev_kv_violations(event: WatchEvent, change: Change) -> Iterator[_Violation]:
    """Yield a violation if the previous value in an event differs from the key's state before the change."""
    delivered = None if event.prev is None else state_of(event.prev)
    if delivered == change.before:
        return
    expected = format_state(change.before)
    seen = format_state(delivered)
    text = (
        f"the previous value of {event.kv.key!r} at revision {event.kv.mod_revision} was delivered as "
        f"{seen}, expected {expected}"
    )
    yield _wrong_event(change, "correct prev_kv", text, expected, seen)


def _wrong_event(change: Change, guarantee: str, text: str, expected: str, seen: str) -> _Violation:
    return _Violation(guarantee, text, change.revision, change.key, change, expected, seen)
