"""Grade stories: does that of a planted bug show the event in which the bug acts?

The bugs are those whose violation comes later than that event, so that the story has to find it.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import click
import msgspec
from msgspec.structs import replace

from tercet.jepsen_like.campaign.plan import Plan, run_plan, timeline_of
from tercet.sim.common.objects import ObjectKind
from tercet.sim.faults.catalog import Fault, Schedule
from tercet.sim.recording.timeline import CommandEvent, DecisionEvent, EntryEvent, RequestEvent, TimelineEvent
from tercet.sim.story.selection import tell_story
from tercet.sim.story.text import Labels, format_story

from .simulator_search import hinted_plans
from tests.support.plans import with_seeded_knobs

_CACHE: Final = Path("build/stories")
_SEEDS_MAX: Final = 30
_AUTH: Final = (Fault(0, "auth", 8000),)


class Case(NamedTuple):
    """The event that the story of a bug must show, and a cheap way to its failure.

    Attributes:
        kind: The event must touch an object of this kind that the violation names.
        text: A regular expression that the event's text must contain.
        seed: The first one to try.
        schedule: The faults of a run with little other load. None takes the bug's search hint.
        detail: If that object is too general, such as a whole state machine: a regular expression for the
            violation's text, whose groups fill the ``{}`` in ``text``.
        seconds: The length of the run, or None for that of the hint.
    """

    event_type: type[TimelineEvent]
    kind: ObjectKind
    text: str
    seed: int
    schedule: Schedule | None = None
    detail: str = ""
    seconds: float | None = None


CASES: Final = {
    "acknowledged-on-fetch": Case(
        RequestEvent, ObjectKind.MACHINE, r"ACKNOWLEDGE.* position {}\b", 3, (), r"after event (\d+)"
    ),
    "auto-compaction-ignores-retention": Case(EntryEvent, ObjectKind.REVISION, "compaction", 3, ()),
    "batch-without-deadline": Case(DecisionEvent, ObjectKind.CLIENT, "none of them enforces", 3, ()),
    "closed-stream-keeps-watchers": Case(DecisionEvent, ObjectKind.COMPONENT, "stay registered", 1),
    "compaction-cancels-watchers": Case(DecisionEvent, ObjectKind.WATCH, "loses its unsent revision", 4),
    "compaction-drops-tombstone": Case(DecisionEvent, ObjectKind.KEY, "drops the deletion", 1),
    "deposed-leader-expires-leases": Case(DecisionEvent, ObjectKind.LEASE, "as follower.* to expire", 2),
    "failed-proposal-keeps-bytes": Case(DecisionEvent, ObjectKind.COMPONENT, "gives up", 1),
    "idle-token-never-expires": Case(DecisionEvent, ObjectKind.TOKEN, "accepts.* it expired", 3, _AUTH),
    "jwt-expiry-checked-once": Case(DecisionEvent, ObjectKind.TOKEN, "accepts.* it expired", 4, _AUTH),
    "keys-only-lease": Case(RequestEvent, ObjectKind.KEY, "{}.* keys_only", 3, (), r"hold (\S+)"),
    "overdue-timer-fires-twice": Case(
        CommandEvent, ObjectKind.MACHINE, "^timer {}/{} runs", 1, detail=r"timer \((\d+), (\d+)"
    ),
    "paused-leader-expires-leases": Case(DecisionEvent, ObjectKind.LEASE, "the sweep is .* late", 1),
    "pending-retry-evaluated-again": Case(DecisionEvent, ObjectKind.COMPONENT, "lets it run", 1, ()),
    "rejected-retry-is-definite": Case(DecisionEvent, ObjectKind.KEY, "as definite", 3, ()),
    "renewal-counts-after-apply": Case(
        RequestEvent, ObjectKind.LEASE, "LeaseKeepAlive.* (no response|still waits)", 1
    ),
    "replaced-timer-keeps-row": Case(
        CommandEvent, ObjectKind.MACHINE, r"move\({},", 1, (), r"\((\d+, \d+)\)"
    ),
    "retry-non-idempotent": Case(DecisionEvent, ObjectKind.KEY, "retries (Txn|Put)", 3),
    "retry-without-session": Case(
        RequestEvent, ObjectKind.CLIENT, r"add\(\d+, {},.* session \(sequences", 2, detail=r"call (\d+)"
    ),
    "revoked-leases-delay-expiry": Case(DecisionEvent, ObjectKind.LEASE, "leaves .* overdue", 1, ()),
    "slow-watch-drops-events": Case(
        DecisionEvent,
        ObjectKind.REVISION,
        "does not queue .* for {}'s",
        1,
        detail=r"client (c\d)",
        seconds=0.3,
    ),
    "stream-keeps-expired-token": Case(RequestEvent, ObjectKind.TOKEN, "Watch|LeaseKeepAlive", 3, _AUTH),
    "subscription-resumes-from-now": Case(RequestEvent, ObjectKind.CLIENT, "only_last, wait_ms", 1),
    "transaction-ignores-phantoms": Case(DecisionEvent, ObjectKind.KEY, "conditions on none", 10, ()),
    "unwatched-key": Case(RequestEvent, ObjectKind.KEY, "DeleteRange", 4, ()),
    "view-watches-from-now": Case(RequestEvent, ObjectKind.WATCH, r"Watch \S+ -> created", 4, ()),
    "watch-replays-after-snapshot": Case(
        DecisionEvent,
        ObjectKind.WATCH,
        "after a snapshot.* from revision {} ",
        2,
        detail=r"at revision (\d+)",
    ),
    "watch-resumes-from-now": Case(DecisionEvent, ObjectKind.WATCH, "from revision now", 1),
}


def expected_events(case: Case, events: Sequence[TimelineEvent]) -> list[TimelineEvent]:
    """Return the events of a run in which its bug acts. ``events`` begins with the violation."""
    violation = events[0]
    detail = re.search(case.detail, violation.text)
    if detail is None:
        return []
    text = case.text.format(*map(re.escape, detail.groups()))
    objects = [item for item in violation.objects if item.kind == case.kind]
    return [
        event
        for event in events
        if type(event) is case.event_type
        and event.at <= violation.at
        and re.search(text, event.text)
        and any(item.overlaps(other) for item in objects for other in event.objects)
    ]


def is_shown(case: Case, events: Sequence[TimelineEvent]) -> bool:
    """Return whether the story of a run has one of the expected events."""
    expected = expected_events(case, events)
    return any(event in expected for line in tell_story(events).lines for event in line.events)


def record_failure(bug: str) -> list[TimelineEvent]:
    """Return the events of the first failing run that has the expected event, or [] if there is none."""
    case = CASES[bug]
    for plan in hinted_plans(bug, case.seed, _SEEDS_MAX, case.seconds, clients=3):
        outcome, record = run_plan(_cheaper(plan, case), explains=True)
        events = timeline_of(outcome, record.history, record.verdict).events(record.result, record.recorded)
        if outcome.violations and expected_events(case, events):
            return events
    return []


def _cheaper(plan: Plan, case: Case) -> Plan:
    plan = replace(plan, fail_fast=True, hypothetical_checks=False)
    if case.schedule is None:
        return plan
    workloads = ("register", *plan.features)
    return with_seeded_knobs(
        replace(plan, schedule=case.schedule, workloads=workloads, clients=2, pause_ms=2000)
    )


@click.command()
@click.argument("bugs", nargs=-1, type=click.Choice(list(CASES)), metavar="[BUG]...")
def stories(bugs: tuple[str, ...]) -> None:
    """Report whether the story of each bug shows the event in which it acts. Print those of the named bugs.

    The events are kept in build/stories, so grading another ranking takes seconds. Delete that directory
    after a change to the recorded events. The exit code is 1 if no run of a bug has its expected event.
    """
    _CACHE.mkdir(parents=True, exist_ok=True)
    grades = []
    for bug in bugs or CASES:
        path = _CACHE / f"{bug}.msgpack"
        if not path.exists():
            path.write_bytes(msgspec.msgpack.encode(record_failure(bug)))
        events = msgspec.msgpack.decode(path.read_bytes(), type=list[TimelineEvent])
        if not events:
            path.unlink()
            grades.append("not recorded")
        else:
            grades.append("shown" if is_shown(CASES[bug], events) else "omitted")
        click.echo(f"{bug:40}{grades[-1]}")
        if bugs and events:
            click.echo("\n".join(format_story(tell_story(events), Labels(events))))
    click.echo(f"{grades.count('shown')} of {len(grades)} stories show the expected event")
    sys.exit("not recorded" in grades)
