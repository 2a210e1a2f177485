"""The work of the leader at the end of an entry: release what has become due, and fill the free slots.

Each phase changes at most ``STEPS_MAX`` jobs or groups, and returns the seconds until it is due again if
nothing changes: 0 if work remains, or infinity. The cost of a dispatch is linear in the number of workers.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import islice
from math import inf
from typing import Any, Final, TypeVar

from . import commands, queues, rates, workers
from .options import STEPS_MAX
from .queues import Candidate
from .rows import Update, WorkerRow
from .scheduler import Scheduler
from .schedules import next_change, take_due_times
from .takers import FreeWorkers, Queue

K = TypeVar("K")

#: How often a dispatch checks whether a full database has space again.
_SPACE_POLL_SECONDS: Final = 1.0


def dispatch(scheduler: Scheduler[Any], lost_workers: Container[int], *, is_full: bool = False) -> float:
    """Run all phases, and return the seconds until the next dispatch is due.

    Args:
        lost_workers: Their leases have ended.
        is_full: The database has no space.
    """
    rows = scheduler.rows
    if not (rows.header or rows.workers or scheduler.options.periodic):
        return inf  # an unused table needs no header
    ended = []
    available = {}
    for worker_id, worker in rows.workers.items():
        if worker.has_left or worker.is_imported or worker_id in lost_workers:
            ended.append(worker_id)
        elif worker.slots:
            available[worker_id] = worker

    waits = [
        add_periodic_jobs(scheduler),
        workers.remove(scheduler, ended),
        release_due_jobs(scheduler, is_full=is_full),
        release_groups(scheduler),
        _apply_options(scheduler),
    ]
    if len(list(islice(assign(scheduler, available), STEPS_MAX))) == STEPS_MAX:
        return 0
    return min(*waits, _wait_for_rates(scheduler))


def add_periodic_jobs(scheduler: Scheduler[Any]) -> float:
    """Add or update the periodic jobs that are due."""
    schedules = scheduler.options.periodic
    next_runs = scheduler.header.next_runs
    if not schedules and not next_runs:
        return inf
    for key, time in take_due_times(schedules, next_runs, scheduler.unix_time).items():
        job = scheduler.rows.jobs.get(key)
        # With an update, a job whose attempts outlast its period could never fail.
        if job is None or job.state != "running":
            commands.add_or_update(
                scheduler, key, time, Update(scheduler.now, priority=0, group="", label="")
            )
    return next_change(schedules, next_runs) - scheduler.unix_time


def release_due_jobs(scheduler: Scheduler[Any], *, is_full: bool = False) -> float:
    """Make the scheduled jobs ready that are due."""
    rows = scheduler.rows
    if not rows.scheduled:
        return inf
    scheduler.header.is_full = is_full
    now = scheduler.now
    wait = inf
    steps = 0
    for needs_space in (False, True):
        for (_, due, _), key in rows.scheduled.items(prefix=(needs_space,)):
            if needs_space and is_full:
                # The job would repeat its work, and again fail to store its result. Other retries must
                # run, because they may be what fills the database.
                return min(wait, _SPACE_POLL_SECONDS)
            if due > now:
                wait = min(wait, due - now)
                break
            if steps == STEPS_MAX:
                return 0
            steps += 1
            job = rows.jobs[key]
            scheduler.leave_state(key, job)
            scheduler.enqueue(key, job)
    return wait


def release_groups(scheduler: Scheduler[Any]) -> float:
    """Let groups continue after their rate or their ``on_failure``."""
    return min(_release_throttled(scheduler), _release_awaited(scheduler))


def _release_throttled(scheduler: Scheduler[Any]) -> float:
    if not scheduler.rows.throttled:
        return inf
    for steps, (until, group) in enumerate(scheduler.rows.throttled):
        if until > scheduler.now:
            break
        if steps == STEPS_MAX:
            return 0
        scheduler.touch(group)
    return inf


def _release_awaited(scheduler: Scheduler[Any]) -> float:
    """A timer that has failed or was cancelled counts as tried, so that neither can stop a group."""
    rows = scheduler.rows
    if not rows.awaited:
        return inf
    awaited = list(islice(rows.awaited, STEPS_MAX))
    tried = [(group, number) for group, number in awaited if not scheduler.timers.is_untried(number)]
    for group, number in tried:
        del rows.awaited[group, number]
        scheduler.touch(group)
    return 0 if tried and len(awaited) == STEPS_MAX else inf


def _apply_options(scheduler: Scheduler[Any]) -> float:
    """Adapt the rows to options that a deployment has changed."""
    rows = scheduler.rows
    header = scheduler.header
    options = scheduler.options
    if header.next_start is not None:
        rates.apply_rate(header, options.rate, scheduler.now)
    declared = (options.group_limit, options.ordered, options.fair)
    if (header.group_limit, header.is_ordered, header.is_fair) != declared:
        header.group_limit, header.is_ordered, header.is_fair = declared
        header.stale_offers_from = next(iter(rows.groups), "")
    if not header.stale_offers_from:
        return inf
    groups = list(islice(rows.groups.keys(start=header.stale_offers_from), STEPS_MAX + 1))
    header.stale_offers_from = groups.pop() if len(groups) > STEPS_MAX else ""
    for group in groups:
        scheduler.touch(group)
    return 0 if header.stale_offers_from else inf


def assign(scheduler: Scheduler[K], available: dict[int, WorkerRow]) -> Iterator[K]:
    """Start ready jobs in order on the ``available`` workers. Yield the key after each step."""
    scheduler.refresh_groups()  # this reads their offers
    rows = scheduler.rows
    header = scheduler.header
    if not rows.ready or header.is_paused:
        return
    is_fair = scheduler.options.fair
    free = FreeWorkers(available)
    turns = header.turns if is_fair else queues.NO_TURNS
    ungrouped = {queue: queues.ready_heads(rows, queue[0], "", queue[1], turns) for queue in free.by_queue}
    heads: dict[Queue, Candidate[K]] = {}  # of the queues that have both a job and a free worker

    def update_head(queue: Queue) -> None:
        heads.pop(queue, None)
        if queue in free.by_queue:
            head = next(ungrouped[queue], None)
            offered = queues.first_offer(rows, *queue, is_fair=is_fair) if rows.offers else None
            first = min(head, offered) if head and offered else head or offered
            if first:
                heads[queue] = first

    for queue in free.by_queue:
        update_head(queue)
    now = scheduler.now
    while heads and not rates.is_too_early(header, now):
        best = min(heads.values())
        queue = (best.label, best.is_apart)
        job = rows.jobs[best.key]
        changed = [queue]
        group = scheduler.touch(job.group) if job.group else None
        # A deployment may have lowered ``group_limit`` since the offer was made.
        if group is None or group.busy < group.limit_or(scheduler.options.group_limit):
            worker_id = free.choose(queue, job, scheduler.next_token)
            scheduler.leave_state(best.key, job)
            scheduler.start_attempt(best.key, job, worker_id)
            changed += free.drop_if_full(worker_id)
        if group is not None:
            changed += [offer[:2] for offer in group.offers]
            scheduler.refresh_groups()
            changed += [offer[:2] for offer in group.offers]
        elif is_fair:  # both queues of the line share its turn
            changed.append((best.label, not best.is_apart))
        for queue in dict.fromkeys(changed):
            update_head(queue)
        yield best.key


def _wait_for_rates(scheduler: Scheduler[Any]) -> float:
    """Return the seconds until the rate of the table or of a group allows another start."""
    header = scheduler.header
    now = scheduler.now
    wait = rates.seconds_until_unthrottled(scheduler.rows, now)
    if header.next_start is None or header.is_paused:
        return wait
    # Readers know only the time of the latest entry. If no slot is free at ``next_start``, this flag
    # causes an entry, without which they would keep blaming the rate.
    header.is_throttled = header.next_start > now and bool(scheduler.rows.ready)
    return min(wait, header.next_start - now) if header.is_throttled else wait
