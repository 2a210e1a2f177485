"""Which ready jobs are next: the heads of the queues, the turns of lines, and the offers of groups.

With ``fair=True``, each start draws a turn for its line from the counter of arrivals, and no job of the
line counts as older than that. Lines thus take turns, although only the first job of each is looked at.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final, Generic, NamedTuple, TypeVar

from .options import LABELS_MAX, JobOptions
from .rows import GroupRow, Header, JobRow, JobRows, Offer

K = TypeVar("K")

NO_TURNS: Final[Mapping[str, int]] = {}


class Candidate(NamedTuple, Generic[K]):
    """The first job of a queue. The lowest candidate starts first."""

    negated_priority: int
    place: int  # its number, or the turn of its line if that is later
    number: int
    label: str
    is_apart: bool  # as in ``JobRow``; in an offer: it is late
    key: K


def ready_heads(
    rows: JobRows[K], label: str, group: str, is_apart: bool, turns: Mapping[str, int]
) -> Iterator[Candidate[K]]:
    """Yield the job that is first in a queue at each step. Jobs may leave meanwhile, but not enter."""
    for page in rows.ready.values(prefix=(label, group, is_apart)):
        priority = rows.jobs[page[min(page)]].priority  # that of all jobs of the page
        while page:
            number = min(page)
            place = max(number, turns.get(label, 0)) if turns else number
            yield Candidate(-priority, place, number, label, is_apart, page[number])


def first_offer(rows: JobRows[K], label: str, is_late: bool, *, is_fair: bool) -> Candidate[K] | None:
    """Return the first job with a label that any group offers."""
    for (_, _, negated_priority, place), key in rows.offers.items(prefix=(label, is_late)):
        number = rows.jobs[key].number if is_fair else place
        return Candidate(negated_priority, place, number, label, is_late, key)
    return None


def take_turn(rows: JobRows[Any], header: Header, job: JobRow) -> None:
    """Move the line of a job that starts behind all other lines."""
    turns = rows.groups[job.group].turns if job.group else header.turns
    turns[job.label] = header.draw_number()
    # Only the jobs without a group can have more labels. At worst, the dropped one gets an early turn.
    if len(turns) > LABELS_MAX:
        del turns[min(turns, key=turns.__getitem__)]


# ---- groups


def enter_line(group: GroupRow, name: str, label: str) -> None:
    """Count a job or an update in its group. ``ValueError`` for too many labels changes nothing."""
    labels = group.jobs_by_label
    if label not in labels and len(labels) >= LABELS_MAX:
        raise ValueError(f"the jobs of the group {name!r} can have at most {LABELS_MAX} labels")
    labels[label] = labels.get(label, 0) + 1


def leave_line(group: GroupRow, label: str) -> None:
    """Undo ``enter_line``."""
    group.jobs_by_label[label] -= 1
    if not group.jobs_by_label[label]:
        del group.jobs_by_label[label]
        group.turns.pop(label, None)


def group_heads(
    rows: JobRows[K], name: str, group: GroupRow, turns: Mapping[str, int] = NO_TURNS
) -> list[Candidate[K]]:
    """Return the first job of each queue of a group."""
    heads = []
    for label in group.jobs_by_label:
        for is_retry in (False, True):
            head = next(ready_heads(rows, label, name, is_retry, turns), None)
            if head is not None:
                heads.append(head)
    return heads


def first_in_order(group: GroupRow, heads: list[Candidate[K]]) -> Candidate[K] | None:
    """Return the only head that an ordered group may start. No job may overtake one that has run."""
    retries = [head for head in heads if head.is_apart]
    if retries or group.scheduled_retries:
        heads = retries
    return min(heads, key=lambda head: (head.negated_priority, head.number), default=None)


def awaited_job(rows: JobRows[K], name: str) -> K | None:
    """Return the key of a failed job of a group whose ``on_failure`` has not been tried yet."""
    return next(iter(rows.awaited.values(prefix=(name,))), None) if rows.awaited else None


def next_in_group(rows: JobRows[K], name: str, group: GroupRow, options: JobOptions) -> list[Candidate[K]]:
    """Return the jobs that a group allows to start now, at most one of each queue."""
    limit = group.limit_or(options.group_limit)
    if group.busy >= limit or group.is_paused or group.throttled_until is not None:
        return []
    if limit == 1 and awaited_job(rows, name) is not None:
        return []  # ``on_failure`` may pause the group, or delete the jobs that depend on the failed one
    heads = group_heads(rows, name, group, group.turns if options.fair else NO_TURNS)
    if limit > 1 or not options.ordered:
        return heads
    first = first_in_order(group, heads)
    return [] if first is None else [first]


def replace_offers(rows: JobRows[K], name: str, group: GroupRow, options: JobOptions) -> None:
    """Make ``offers`` have the next jobs of a group."""
    offers: dict[Offer, K] = {}
    for head in sorted(next_in_group(rows, name, group, options)):
        is_late = head.is_apart and rows.jobs[head.key].is_late
        # A new job and an early retry can share the turn of their line. The older one then goes first.
        offers.setdefault((head.label, is_late, head.negated_priority, head.place), head.key)
    for offer in group.offers:
        del rows.offers[offer]
    for offer, key in offers.items():
        rows.offers[offer] = key
    group.offers = list(offers)
