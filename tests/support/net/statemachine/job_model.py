"""A model of a job table, after ``docs/job-rules.md``. It has no indexes, and searches all jobs.

It predicts everything except the jitter of a backoff. ``reached`` collects the names of the situations that
have occurred, so that a test can require them. A command that raises changes nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import count
from math import inf
from typing import Any, NamedTuple

from tercet import Rejected
from tercet.net.statemachine.jobs.scheduler import Ending

PERIODIC_KEY = "0"
SECOND = 1_000_000  # in tokens


class Place(NamedTuple):
    priority: int = 0
    group: str = ""
    label: str = ""


class Update(NamedTuple):
    value: float
    place: Place
    due: float


@dataclass(eq=False)
class Job:
    key: str
    value: float
    place: Place
    arrivals: list[int]  # each postponement appends one
    state: str = ""
    since: float = 0
    attempts: int = 0
    postponements: int = 0
    attempt: Attempt | None = None
    update: Update | None = None
    node: str = ""
    errors: tuple[str, ...] = ()  # the last one, and after an interruption also the earlier one
    is_early: bool = False
    is_late: bool = False
    needs_space: bool = False
    was_returned: bool = False
    awaits_on_failure: bool = False
    last_step: str = "add"
    former_arrival: float = inf  # the first one of a postponed job that has since started anew

    @property
    def rank(self) -> tuple[int, int]:
        return -self.place.priority, self.arrivals[-1]

    @property
    def line(self) -> tuple[str, str]:
        return self.place.group, self.place.label

    @property
    def has_run(self) -> bool:
        return bool(self.attempts or self.postponements)


@dataclass(eq=False)
class Worker:
    lease: int
    node: str
    slots: int = 0
    labels: Collection[str] = ()
    has_left: bool = False
    has_failed: bool = False
    failed_leases: int = 0
    failures: int = 0
    last_start: int = 0  # this and the next are tokens
    last_returned: int = 0
    fetch_budget: float = 0


@dataclass(eq=False)
class Attempt:
    job: Job
    worker: Worker
    group: str  # a cancelled attempt stays in it if its job moves
    token: int
    since: float

    @property
    def is_running(self) -> bool:
        """Whether it has neither ended nor been cancelled."""
        return self.job.attempt is self


@dataclass
class Group:
    """The controls of a group, or of the table."""

    limit: int | None = None
    rate: float | None = None
    is_paused: bool = False
    next_start: float = -inf
    was_unordered: bool = False  # at any time so far


@dataclass
class JobModel:
    """The state of a job table, and its rules."""

    options: dict[str, Any]  # all of those that ``job_options`` takes
    now: float
    #: Returns when the job with a key is due, given the least and the greatest correct time.
    jittered: Callable[[str, float, float], float]
    is_full: bool = False
    jobs: dict[str, Job] = field(default_factory=dict)
    workers: dict[int, Worker] = field(default_factory=dict)
    attempts: list[Attempt] = field(default_factory=list)  # in the order of their starts
    groups: dict[str, Group] = field(default_factory=lambda: {name: Group() for name in ("", "a", "b")})
    turns: dict[tuple[str, str], int] = field(default_factory=dict)
    failed_nodes: dict[str, int] = field(default_factory=dict)
    next_run: tuple[float, float] | None = None  # the period and the time
    outcomes: list[str] = field(default_factory=list)
    on_failure_calls: list[str] = field(default_factory=list)
    reached: set[str] = field(default_factory=set)
    numbers: count[int] = field(default_factory=lambda: count(1))
    last_token: int = 0
    held: Attempt | None = None  # that of the running command
    outdated: dict[str, float] = field(default_factory=dict)  # its value, if an update has replaced that

    def note(self, situation: str, condition: object = True) -> None:
        if condition:
            self.reached.add(situation)

    def _next_token(self) -> int:
        return max(self.last_token + 1, int(self.now * SECOND))

    def _draw_token(self) -> int:
        self.last_token = self._next_token()
        return self.last_token

    def _note_step(self, job: Job, step: str) -> None:
        self.note(f"{job.last_step}, then {step}")
        self.note(f"{step} of a {job.state} job")
        self.note(f"{step} before on_failure", job.awaits_on_failure)
        if job.update:
            self.note(f"{step} with {'an' if job.update.place == job.place else 'a moving'} update")
        job.last_step = step

    # ---- the steps of a command

    def begin_command(self, held: Attempt | None) -> None:
        self.held = held
        self.outdated = {}

    def read(self, key: str) -> float:
        job = self.jobs[key]
        newest = job.update.value if job.update and not self._is_own(job) else job.value
        return self.outdated.get(key, newest)

    def write(self, key: str, value: float) -> None:
        job = self.jobs[key]
        if job.attempt and not job.update and not self._is_own(job):
            self.note("write to the job of another attempt")
            raise Rejected("is running")
        self._note_step(job, "own write" if self._is_own(job) else "write")
        if key in self.outdated:
            self.note("write after the end of an attempt with an update")
            self.outdated[key] = value
        elif job.update and not self._is_own(job):
            job.update = job.update._replace(value=value)
        else:
            job.value = value

    def add(self, key: str, value: float, place: Place, delay: float) -> None:
        if key in self.jobs:
            raise Rejected("already exists")
        self.add_or_update(key, value, place, delay)

    def add_or_update(self, key: str, value: float, place: Place, delay: float) -> None:
        self._forget_turns()
        self.note("update after the end of an attempt with an update", key in self.outdated)
        self.outdated.pop(key, None)
        if job := self.jobs.get(key):
            self._note_step(job, "update" if place == job.place else "move")
        self._apply(key, Update(value, place, self.now + delay))

    def delete(self, key: str) -> None:
        job = self.jobs[key]
        self.note("delete after the end of an attempt with an update", key in self.outdated)
        self.outdated.pop(key, None)
        if self._is_own(job):
            self._note_step(job, "own delete")
            assert job.attempt is not None
            self._record_run(job.attempt)
            self._finish(job, self._end(job))
        else:
            self._note_step(job, "delete")
            job.attempt = None
            del self.jobs[key]

    def fail(self, key: str, error: str) -> None:
        job = self.jobs[key]
        self._note_step(job, "own fail" if self._is_own(job) else "fail")
        if job.state == "failed":
            return
        job.errors = (error,)
        job.node = job.attempt.worker.node if job.attempt else job.node
        if self._is_own(job):
            self._succeed(self._end_in_command(job))
            self._give_up(job)
            return
        job.attempt = None
        if job.update:
            job.value, job.place, _due = job.update
            job.update = None
        self._mark_failed(job)

    def postpone(self, key: str, delay: float) -> None:
        job = self.jobs[key]
        if not self._is_own(job):
            self.note("postpone with the held of another job", self.held and job.attempt)
            raise Rejected("only a command with the held")
        is_excessive = job.postponements >= self.options["max_postponements"]
        self._note_step(job, "excess postpone" if is_excessive else "postpone")
        worker = self._end_in_command(job)
        self._record_return(worker)
        job.node = worker.node
        if is_excessive:
            job.errors = ("postponed",)
            self._give_up(job)
            return
        self.outcomes.append("postponed")
        job.attempts -= 1
        job.postponements += 1
        job.arrivals.append(next(self.numbers))
        self._wait(job, self.now + max(1, delay))
        self._apply_pending_update(job)

    def retry(self, key: str) -> None:
        job = self.jobs[key]
        if job.attempt:
            raise Rejected("is running")
        self._note_step(job, "retry")
        first, *later = job.arrivals
        for other in self.jobs.values():
            if (other.place, other.state, other.has_run) == (job.place, "ready", False):
                rival = other.arrivals[-1]
                amount = "several" if later[1:] else "one postponement"
                self.note(f"retry restores the place after {amount}", later and first < rival < later[0])
                self.note("retry restores no place of an earlier series", job.former_arrival < rival < first)
        job.arrivals = [first]
        job.attempts = job.postponements = 0
        job.needs_space = job.awaits_on_failure = False
        self._wait(job, self.now)

    def set_group_limit(self, group: str, limit: int | None) -> None:
        blocked = [job for job in self._members(group) if self.obstacle(job) == "group"]
        self.groups[group].limit = limit
        self.note("higher limit releases a job", any(map(self._free_takers, blocked)))

    def set_group_rate(self, group: str, rate: float | None) -> None:
        self.groups[group].rate = rate
        self._shorten_wait(group)

    def pause(self, group: str) -> None:
        self.note("pause of a group without jobs", group and not self._members(group))
        self.groups[group].is_paused = True

    def resume(self, group: str) -> None:
        self.note("resume while a rate delays", self.groups[group].is_paused and self._is_throttled(group))
        self.groups[group].is_paused = False

    # ---- workers and deployments

    def join(self, lease: int, node: str, slots: int, labels: list[str]) -> None:
        self.note("second join", lease in self.workers)
        worker = self.workers.setdefault(lease, Worker(lease, node))
        worker.slots = slots
        worker.labels = ["", *labels]
        inherited = self.failed_nodes.pop(node, 0)
        self.note(f"join after {inherited} failed leases")
        worker.failures += inherited
        worker.failed_leases += inherited

    def report(self, lease: int, slots: int, reports: list[tuple[int, Ending, str]], is_last: bool) -> None:
        worker = self.workers.get(lease)
        if worker is None:
            self.note("report of a removed worker", reports)
            return
        was_stopping = not worker.slots
        worker.slots = slots
        ended = 0
        returned = []
        for token, ending, error in reports:
            attempt = next((attempt for attempt in self.attempts if attempt.token == token), None)
            if attempt is None:
                self.note("report of an attempt that has ended")
            elif attempt.worker is not worker:
                self.note("report of another worker's attempt")
            else:
                ended += 1
                if ending is Ending.NOT_STARTED:
                    returned.append(token)
                self._end_attempt(attempt, ending, error)
        budget = self._budget(worker, self._next_token())
        if any(self._next_token() - token > budget * SECOND for token in returned):
            worker.fetch_budget = 1.5 * budget
        remaining = len(self.attempts_of(worker))
        self.note("last report with several ends", is_last and ended > 1)
        self.note("last report leaves several attempts", is_last and remaining > 1)
        self.note("last report follows a report without slots", is_last and ended and was_stopping)
        self.note("report without slots leaves attempts", not is_last and not slots and remaining)
        worker.has_left = is_last

    def deploy(self, options: dict[str, Any]) -> None:
        for name, value in options.items():
            self.note(f"deployment changes {name}", value != self.options[name])
        self.options = options
        self._shorten_wait("")

    def run_on_failure(self) -> None:
        for job in self.jobs.values():
            if job.awaits_on_failure:
                self.on_failure_calls.append(job.key)
                job.awaits_on_failure = False

    def attempts_to_return(self, attempts: list[Attempt]) -> list[Attempt]:
        """Return those that a worker must hand back if it fetches these attempts together."""
        kept: list[Attempt] = []
        for attempt in sorted(attempts, key=lambda attempt: attempt.token):
            reasons = self._reasons_to_return(attempt, kept)
            for reason in reasons:
                self.note(f"fetch returns an attempt {reason}")
            if not reasons:
                kept.append(attempt)
        return [attempt for attempt in attempts if attempt not in kept]

    def _reasons_to_return(self, attempt: Attempt, kept: list[Attempt]) -> list[str]:
        reasons = []
        budget = self._budget(attempt.worker, attempt.token)
        for name in {"", attempt.group}:
            group = self.groups[name]
            scope = "a group" if name else "the table"
            if group.is_paused or group.limit == 0:
                reasons.append(f"in a pause of {scope}")
            if rate := self._rate_of(name):
                behind = group.next_start - 1 / rate - attempt.since
                self.note("budget keeps an attempt", 0.25 < behind <= budget)
                if behind > budget:
                    reasons.append(f"that is behind the rate of {scope}")
                if any(attempt.since - other.since > 0.25 for other in kept if name in ("", other.group)):
                    reasons.append("that is much newer than another")
        return reasons

    def _budget(self, worker: Worker, token: int) -> float:
        has_lapsed = token - worker.last_returned > 60 * SECOND
        self.note("budget has lapsed", has_lapsed and worker.fetch_budget > 0.25)
        return 0.25 if has_lapsed else max(0.25, worker.fetch_budget)

    def _record_return(self, worker: Worker) -> None:
        token = self._draw_token()
        worker.fetch_budget = self._budget(worker, token)
        worker.last_returned = token

    def _record_run(self, attempt: Attempt) -> None:
        seconds = (self._next_token() - attempt.token) / SECOND
        self.note("quick attempt limits the budget", attempt.worker.fetch_budget > max(seconds, 0.25))
        attempt.worker.fetch_budget = min(attempt.worker.fetch_budget, seconds)

    # ---- transitions

    def _is_own(self, job: Job) -> bool:
        return job.attempt is not None and job.attempt is self.held

    def _wait(self, job: Job, due: float) -> None:
        job.state = "scheduled" if due > self.now or job.needs_space else "ready"
        job.since = due if job.state == "scheduled" else self.now
        job.is_early = job.attempts < self.options["max_attempts"] // 2
        job.is_late = job.attempts >= max(1, self.options["max_attempts"] // 2)

    def _apply(self, key: str, update: Update) -> None:
        job = self.jobs.get(key)
        if job and job.attempt:
            self.note("second update with a later delay", job.update and job.update.due < update.due)
            job.update = update._replace(due=min(update.due, job.update.due if job.update else inf))
        elif job and job.state != "failed" and job.place == update.place:
            job.value = update.value
            if job.state == "scheduled" and update.due < job.since:
                self.note("update keeps a backoff" if job.has_run else "update shortens a delay")
                if not job.has_run:
                    self._wait(job, update.due)
        else:
            new = self.jobs[key] = Job(key, update.value, update.place, [next(self.numbers)])
            if job:
                new.node = job.node
                new.errors = job.errors
                new.former_arrival = job.arrivals[0] if job.postponements else inf
            self._wait(new, update.due)

    def _apply_pending_update(self, job: Job) -> None:
        """An update during an attempt acts as if it came just after that attempt."""
        if update := job.update:
            job.update = None
            self._apply(job.key, update)

    def _end(self, job: Job) -> Worker:
        attempt = job.attempt
        assert attempt is not None
        job.attempt = None
        self.attempts.remove(attempt)
        return attempt.worker

    def _end_in_command(self, job: Job) -> Worker:
        if job.update:
            self.outdated[job.key] = job.value
        assert job.attempt is not None
        self._record_run(job.attempt)
        return self._end(job)

    def _finish(self, job: Job, worker: Worker) -> None:
        self.outcomes.append("finished")
        self._succeed(worker)
        del self.jobs[job.key]
        self._apply_pending_update(job)

    def _give_up(self, job: Job) -> None:
        self.outcomes.append("failed")
        self._mark_failed(job)
        self._apply_pending_update(job)

    def _mark_failed(self, job: Job) -> None:
        job.state = "failed"
        job.since = self.now
        job.awaits_on_failure = bool(self.options["on_failure"])

    def _succeed(self, worker: Worker) -> None:
        failures = min(worker.failures, 3)  # this many mark an outage
        for other in self.workers.values():
            after_restart = other.failed_leases + other.has_failed
            if other is not worker and other.failures >= 2 > after_restart:
                self.note(f"success after {failures} failures, while another worker has more")
            if failures == 3:
                other.failures = after_restart
        worker.failures = worker.failed_leases = 0
        worker.has_failed = False

    def _end_attempt(self, attempt: Attempt, ending: Ending, error: str) -> None:
        job = attempt.job
        if ending is not Ending.NOT_STARTED:
            self._record_run(attempt)
        if not attempt.is_running:
            successor = self.jobs.get(job.key)
            self.note("cancelled attempt ends")
            self.note("cancelled attempt ends while its key runs again", successor and successor.attempt)
            self.attempts.remove(attempt)
            self.outcomes.append("cancelled")
            return
        is_last = job.attempts >= self.options["max_attempts"]
        is_failure = ending not in (Ending.FINISHED, Ending.NOT_STARTED)
        self._note_step(job, f"last {ending.name}" if is_last and is_failure else ending.name)
        worker = self._end(job)
        if ending is Ending.FINISHED:
            self._finish(job, worker)
        elif ending is Ending.NOT_STARTED:
            job.attempts -= 1
            job.was_returned = True
            self._record_return(worker)
            self._wait(job, self.now)
            self._apply_pending_update(job)
        else:
            self._record_failure(job, worker, ending, error)
            if is_last:
                self._give_up(job)
            else:
                self._back_off(job, ending)

    def _record_failure(self, job: Job, worker: Worker, ending: Ending, error: str) -> None:
        label = job.place.label
        if ending is Ending.FAILED:
            is_shared = not label or sum(label in other.labels for other in self.workers.values()) > 1
            self.note(f"failure with {'a shared' if is_shared else 'an exclusive'} label", label)
            worker.failures += is_shared
        worker.has_failed = True
        job.node = worker.node
        earlier = job.errors[-1:] if ending in (Ending.LOST, Ending.STOPPED) else ()
        self.note("second interruption after an error", earlier and len(job.errors) > 1)
        job.errors = tuple(dict.fromkeys((error, *earlier)))

    def _back_off(self, job: Job, ending: Ending) -> None:
        self.outcomes.append("retried")
        job.needs_space = ending is Ending.NO_SPACE
        delay = min(self.options["backoff"] * 2 ** (job.attempts - 1), self.options["max_backoff"])
        end = self.next_run[1] if self.next_run and job.key in self.options["periodic"] else inf
        if ending is Ending.STOPPED or not delay:
            self._wait(job, self.now if ending is Ending.STOPPED else min(self.now, end))
        elif end <= self.now + delay:
            self.note("period ends a backoff")
            self._wait(job, end)
        elif job.update is None or job.update.place == job.place:
            self._wait(job, self.jittered(job.key, self.now + delay, min(self.now + 1.5 * delay, end)))
        is_cut_short = job.since == end if delay and end > self.now else end < self.now + delay
        if is_cut_short and ending is not Ending.STOPPED:
            job.arrivals[-1] = next(self.numbers)
        self._apply_pending_update(job)

    # ---- obstacles

    def attempts_of(self, worker: Worker) -> list[Attempt]:
        return [attempt for attempt in self.attempts if attempt.worker is worker]

    def _members(self, group: str) -> list[Job]:
        return [job for job in self.jobs.values() if job.place.group == group]

    def _rate_of(self, name: str) -> float | None:
        rate: float | None = self.groups[name].rate or self.options["group_rate" if name else "rate"]
        return rate

    def _is_throttled(self, name: str) -> bool:
        return self.groups[name].next_start > self.now

    def _shorten_wait(self, name: str) -> None:
        group = self.groups[name]
        rate = self._rate_of(name)
        latest = self.now + 1 / rate if rate else -inf
        is_shorter = self.now < latest < group.next_start
        self.note(f"higher rate shortens the wait of {'a group' if name else 'the table'}", is_shorter)
        group.next_start = min(group.next_start, latest)

    def _limit_of(self, name: str) -> int:
        limit = self.groups[name].limit
        return int(self.options["group_limit"]) if limit is None else limit

    def _is_paused(self, job: Job) -> bool:
        group = self.groups[job.place.group]
        return self.groups[""].is_paused or group.is_paused or group.limit == 0

    def next_start(self, job: Job) -> float:
        return max(self.groups[""].next_start, self.groups[job.place.group].next_start)

    def blockers(self, job: Job) -> list[Job]:
        """Return the jobs because of which the group of a ready job does not let it start."""
        name = job.place.group
        if not name:
            return []
        busy = [attempt.job for attempt in self.attempts if attempt.group == name]
        if len(busy) >= self._limit_of(name):
            return busy
        if self._limit_of(name) > 1:
            return []
        members = self._members(name)
        unhandled = [other for other in members if other.awaits_on_failure]
        self.note("group waits for on_failure", unhandled)
        if unhandled or not self.options["ordered"]:
            return unhandled
        waiting = [other for other in members if other.state != "failed"]
        allowed = [other for other in waiting if other.has_run] or waiting
        ready = sorted((other for other in allowed if other.state == "ready"), key=lambda other: other.rank)
        return [other for other in ready[:1] or allowed if other is not job]

    def obstacle(self, job: Job) -> str | None:
        if job.state in ("running", "failed"):
            return None
        if self._is_paused(job):
            return "pause"
        if job.state == "scheduled":
            return "space" if job.needs_space and self.is_full else "time"
        if not self._able_workers(job):
            return "worker"
        attempted = [attempt.job for attempt in self.attempts if attempt.group == job.place.group]
        for other in self.blockers(job):
            is_same_queue = (other.state, other.line, other.has_run) == ("ready", job.line, job.has_run)
            if other in attempted or not is_same_queue:
                return "group"
        return "rate" if self.next_start(job) > self.now else "slot"

    # ---- the choice of a worker

    def _able_workers(self, job: Job) -> list[Worker]:
        workers = (self.workers[lease] for lease in sorted(self.workers))
        return [worker for worker in workers if worker.slots and job.place.label in worker.labels]

    def _is_suspect(self, worker: Worker, job: Job) -> bool:
        return worker.failures >= min(other.failures for other in self._able_workers(job)) + 2

    def takers(self, job: Job) -> list[Worker]:
        able = self._able_workers(job)
        return [worker for worker in able if not (job.is_late and self._is_suspect(worker, job))]

    def _load(self, worker: Worker) -> float:
        return len(self.attempts_of(worker)) / worker.slots

    def _free_takers(self, job: Job) -> list[Worker]:
        """Return the workers that may start a job now."""
        if job.state != "ready" or self._is_paused(job) or self.next_start(job) > self.now:
            return []
        if self.blockers(job):
            return []
        if job.has_run and job.place.group:  # the retries of a line form one queue
            for other in self.jobs.values():
                if (other.line, other.state, other.has_run) == (job.line, "ready", True):
                    if other.rank < job.rank:
                        return []
        free = [worker for worker in self._able_workers(job) if self._load(worker) < 1]
        takers = [worker for worker in self.takers(job) if worker in free]
        self.note("late retry waits for a busy worker", free and not takers)
        self.note("restarts make a worker suspect", not takers and any(w.failed_leases > 1 for w in free))
        return takers

    def _choose_worker(self, job: Job) -> Worker:
        free = self._free_takers(job)

        def by_load(worker: Worker) -> tuple[float, int]:
            return self._load(worker), worker.last_start

        def was_last(worker: Worker) -> bool:
            return worker.node == job.node and not job.was_returned

        suspects = [worker for worker in self._able_workers(job) if self._is_suspect(worker, job)]
        probed = [worker for worker in suspects if worker in free and not was_last(worker)]
        if probed and all(self._next_token() - worker.last_start >= 30 * SECOND for worker in suspects):
            has_alternative = any(worker not in suspects for worker in free)
            self.note("probe" if job.is_early else "job without spare attempts is no probe", has_alternative)
            if job.is_early:
                return min(probed, key=lambda worker: worker.last_start)

        has_come_back = job.was_returned or job.postponements > 0
        preferences: dict[str, Callable[[Worker], int]] = {
            "is suspect": lambda worker: worker in suspects,
            "has last had the job": was_last,
            "has returned a job": lambda worker: has_come_back and worker.last_returned,
            "has failed": lambda worker: job.attempts > 0 and not has_come_back and worker.has_failed,
        }
        for flaw, doubt in preferences.items():
            least_busy = min(free, key=by_load)
            least_doubt = min(map(doubt, free))
            self.note(f"start avoids a worker that {flaw}", doubt(least_busy) > least_doubt)
            if not job.has_run:
                self.note(f"first start avoids a worker that {flaw}", doubt(least_busy) > least_doubt)
            self.note(f"start accepts a worker that {flaw}", least_doubt)
            free = [worker for worker in free if doubt(worker) == least_doubt]
        return min(free, key=by_load)

    # ---- dispatching

    def dispatch(self, lost_leases: Collection[int]) -> None:
        self._add_periodic_job()
        for lease, worker in sorted(self.workers.items()):
            if worker.has_left or lease in lost_leases:
                self._remove(worker, is_lost=lease in lost_leases)
        for job in self.jobs.values():
            if job.state == "scheduled" and job.since <= self.now:
                self.note("due retry waits for space", job.needs_space and self.is_full)
                self.note("space releases a retry", job.needs_space and not self.is_full)
                if not (job.needs_space and self.is_full):
                    job.needs_space = False
                    self._wait(job, self.now)
        for name, group in self.groups.items():
            group.was_unordered |= self._limit_of(name) > 1 or not self.options["ordered"]
        self._forget_turns()
        sibling = None  # it was second, in the other queue of the line that has just had its turn
        while startable := sorted(filter(self._free_takers, self.jobs.values()), key=self._order):
            job = startable[0]
            self.note("late retries share the turn of their line", sibling in startable[1:])
            second = startable[1] if startable[1:] and not job.place.group else job
            sibling = second if second.line == job.line and second.is_late != job.is_late else None
            self.note("turn precedes arrival", job is not min(startable, key=lambda other: other.rank))
            self._start(job, self._choose_worker(job))

    def _add_periodic_job(self) -> None:
        period = self.options["periodic"].get(PERIODIC_KEY)
        if period is None:
            return
        planned_period, due = self.next_run or (None, inf)
        if due <= self.now:
            job = self.jobs.get(PERIODIC_KEY)
            self.note(f"period of a {job.state if job else 'missing'} job")
            if not (job and job.attempt):
                time = self.now // period * period if period == planned_period else due
                self.note("missed periods merge", time > due)
                self._apply(PERIODIC_KEY, Update(time, Place(), self.now))
        self.next_run = period, (self.now // period + 1) * period

    def _remove(self, worker: Worker, *, is_lost: bool) -> None:
        attempts = self.attempts_of(worker)
        self.note("lost worker has several attempts", not worker.has_left and len(attempts) > 1)
        self.note("lease ends with the last report", worker.has_left and is_lost and attempts)
        for attempt in attempts:
            self.note("removed worker has a cancelled attempt", not attempt.is_running)
            self._end_attempt(attempt, Ending.NOT_STARTED if worker.has_left else Ending.LOST, "lease")
        del self.workers[worker.lease]
        if failed_leases := worker.failed_leases + worker.has_failed:
            self.failed_nodes[worker.node] = failed_leases

    def _forget_turns(self) -> None:
        """A line of a group loses its turn with its last job or update."""
        lines = {job.line for job in self.jobs.values()}
        lines |= {job.update.place[1:] for job in self.jobs.values() if job.update}
        self.turns = {line: turn for line, turn in self.turns.items() if line in lines or not line[0]}

    def _order(self, job: Job) -> tuple[int, int, int]:
        negated_priority, arrival = job.rank
        turn = self.turns.get(job.line, 0) if self.options["fair"] else 0
        return negated_priority, max(arrival, turn), arrival

    def _start(self, job: Job, worker: Worker) -> None:
        worker.last_start = self._draw_token()
        job.attempt = Attempt(job, worker, job.place.group, worker.last_start, self.now)
        self.attempts.append(job.attempt)
        job.state = "running"
        job.since = self.now
        job.attempts += 1
        job.was_returned = False
        if self.options["fair"]:
            self.turns[job.line] = next(self.numbers)
        for name in {"", job.place.group}:
            if rate := self._rate_of(name):
                group = self.groups[name]
                scope = "a group" if name else "the table"
                self.note(f"start just as the rate of {scope} allows", group.next_start == self.now)
                self.note(
                    f"start long after the rate of {scope} allows", -inf < group.next_start < self.now - 1
                )
                group.next_start = max(group.next_start, self.now - max(0, 0.1 - 1 / rate)) + 1 / rate
