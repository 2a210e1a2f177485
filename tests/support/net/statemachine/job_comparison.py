"""Take random steps on a leader and on a ``JobModel``, and compare the two after each log entry.

The leader is reached only as users reach it: by commands, with or without ``held``, by the methods of workers
and operators, and by the operator's view of its rows. Nothing here depends on the scheduler's structure.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import count
from math import inf
from random import Random
from typing import Any

import tercet
from tercet.core.auth.values import Identity
from tercet.core.machine_rows import Fence
from tercet.net.statemachine.admin.job_descriptions import describe_worker
from tercet.net.statemachine.calls.requests import ATTEMPT_PREFIX, Calls, Options, Request
from tercet.net.statemachine.errors import NOT_HELD, Failure
from tercet.net.statemachine.evaluator.batch import Progress
from tercet.net.statemachine.jobs.scheduler import Ending
from tercet.net.statemachine.jobs.stored import StoredJobs

from .harness import Harness
from .job_leader import lost_leases, stored
from .job_model import PERIODIC_KEY, Attempt, Job, JobModel, Place

#: The values from which a run draws each option, and each argument of a step.
OPTIONS: dict[str, Sequence[Any]] = {
    "max_attempts": [1, 2, 4, 6],
    "backoff": [0, 1, 1],
    "max_backoff": [3, 600],
    "max_postponements": [0, 1, 3],
    "group_limit": [1, 2],
    "ordered": [True, True, False],
    "fair": [False, True],
    "rate": [None, None, 0.25, 1, 32],
    "group_rate": [None, None, 0.25, 1, 32],
    "periodic": [{}, {PERIODIC_KEY: 2}, {PERIODIC_KEY: 8}],
    "on_failure": ["note_failure", "note_failure", ""],
}
ARGUMENTS: dict[str, Sequence[Any]] = {
    "key": "01234567",
    "priority": [0, 0, 1],
    "group": ["", "a", "b"],
    "label": ["", "", "gpu"],
    "delay": [0, 0, 0, 2, 5],
    "node": ["n1", "n2", "n3"],
    "slots": [0, 1, 2, 2, 3],
    "ending": [Ending.FAILED, *Ending],
    "further_steps": [0, 0, 0, 1, 2],  # in one command
    "sick": [],  # the nodes on which every attempt fails
    "seconds": [1 / 64, 1 / 4, 1, 5, 31],
}
#: The steps of a user's command. With "own", the command has the ``held`` of the job's attempt.
COMMAND_STEPS = (
    "add",
    "update",
    "move",
    "write",
    "delete",
    "fail",
    "retry",
    "postpone",
    "limit",
    "rate",
    "pause",
)
#: An error is compared by these words, so that the texts of the product may change.
_ERROR_WORDS = re.compile(r"error \d+|stopped|lease|postponed|operator")


class Chores(tercet.StateMachine, name="chores"):
    jobs: tercet.JobTable[str, float]
    on_failure_calls: list[str]

    @tercet.command
    def run(self, steps: list[list[Any]]) -> tuple[dict[str, float], list[str]]:
        for name, *arguments in steps:
            if name in ("add", "add_or_update"):
                key, value, (priority, group, label), delay = arguments
                getattr(self.jobs, name)(key, value, priority=priority, delay=delay, group=group, label=label)
            else:
                getattr(self.jobs, {"write": "__setitem__", "delete": "__delitem__"}.get(name, name))(
                    *arguments
                )
        return dict(self.jobs), sorted(self.on_failure_calls)

    @tercet.command
    def note_failure(self, key: str) -> None:
        self.on_failure_calls.append(key)


@cache
def _chores_with(options: str) -> type[Chores]:
    class Declared(Chores, name="chores"):
        jobs: tercet.JobTable[str, float] = tercet.job_options(**json.loads(options))

    return Declared


@dataclass
class Mix:
    """The distribution of a run."""

    #: The weight of each step: a method of ``Run``, or a command, such as "add" or "own postpone+write".
    steps: Mapping[str, float]
    #: These replace the values in ``OPTIONS`` and ``ARGUMENTS``.
    choices: Mapping[str, Sequence[Any]] = field(default_factory=dict)


class Run:
    """One seeded run. ``history`` lists its entries, and becomes a note of the error if a check fails."""

    def __init__(self, mix: Mix, seed: int) -> None:
        self.mix = mix
        self.random = Random(seed)
        self.choices = {**OPTIONS, **ARGUMENTS, **mix.choices}
        options = {name: self.draw(name) for name in OPTIONS}
        self.leader = Harness(_chores_with(json.dumps(options)))
        self.model = JobModel(options, self.leader.time, self._jittered)
        self.model.dispatch(())
        self.history = [f"seed {seed}: {options}"]
        self.numbers = count(1)
        self.started: list[Attempt] = []  # including those that have ended
        self.last_key = ""

    def draw(self, name: str) -> Any:
        return self.random.choice(self.choices[name])

    def take_steps(self, steps: int) -> set[str]:
        """Take this many steps, check that the table can be emptied, and return the situations reached."""
        try:
            for name in [
                *["join"] * 3,
                *["add"] * (len(self.choices["key"]) - 1),
                *self._draw_steps(self.mix.steps, steps),
            ]:
                if name.removeprefix("own ").partition("+")[0] in COMMAND_STEPS:
                    self.command(name)
                else:
                    getattr(self, name)()
            reached = set(self.model.reached)
            self._check_emptying()
        except Exception as error:
            error.add_note("\n".join(self.history))
            raise
        return reached

    def _draw_steps(self, weights: Mapping[str, float], steps: int) -> list[str]:
        return self.random.choices(list(weights), list(weights.values()), k=steps)

    def _make_progress(self) -> None:
        """Replace a step that needs a running job by one that may let a job start."""
        model = self.model
        if model.attempts:  # they are cancelled
            self.report()
        elif not all(worker.slots for worker in model.workers.values()):
            self.join()
        elif self.leader.evaluator.next_due is not None:
            self.wake()
        else:
            self.command("add" if len(model.jobs) < len(self.choices["key"]) else "retry")

    # ---- entries

    def _evaluate(
        self, method: str = "", *arguments: Any, held: Attempt | None = None, lost: Collection[int] = ()
    ) -> Any:
        """Run one entry on the leader, with at most one call. Return the result or the failure of that."""
        self.history.append(f"{self.leader.time}: {method} {arguments} held={held and held.job.key} {lost=}")
        fence = held and Fence(ATTEMPT_PREFIX + b"jobs", held.token, held.worker.lease)
        calls = Calls("chores", method, [json.dumps(arguments)], options=[Options(held=fence)])
        requests = [Progress(Request(Identity("", 0), [calls], 0))] if method else []
        if lost:
            with lost_leases(self.leader, lost):
                self.leader.run(*requests)
        else:
            self.leader.run(*requests)
        if not method:
            return None
        [[outcome]] = requests[0].outcomes
        return outcome if isinstance(outcome, Failure) else json.loads(outcome)

    def _entry(
        self, method: str = "", *arguments: Any, predict: Callable[[], object] = lambda: None,
        lost: Collection[int] = (),
    ) -> None:  # fmt: skip
        """Run an entry on both sides. ``predict`` changes the model, and raises if the call must fail."""
        outcome = self._evaluate(method, *arguments, lost=lost)
        self.model.run_on_failure()
        try:
            predict()
        except tercet.Rejected as rejection:
            assert isinstance(outcome, Failure) and str(rejection) in outcome.message, outcome
        else:
            assert outcome is None, outcome
        self._check(lost)

    def _jittered(self, key: str, least: float, greatest: float) -> float:
        due = stored(self.leader).status(key, self.leader.evaluator.time).since
        assert least <= due <= greatest
        return due

    # ---- commands

    def _pick_job(self, jobs: Collection[Job]) -> Job:
        """Prefer the job of the previous step and jobs with a history, so that steps build on each other."""
        weights = [
            1 + 4 * (job.key == self.last_key) + 2 * bool(job.attempt) + 8 * bool(job.update)
            + 3 * job.postponements + 2 * (job.state == "failed")
            for job in jobs
        ]  # fmt: skip
        [job] = self.random.choices(list(jobs), weights)
        self.last_key = job.key
        return job

    def _draw_step(self, name: str, job: Job | None) -> list[Any]:
        """Return the name of a method of ``JobModel``, and its arguments."""
        place = Place(self.draw("priority"), self.draw("group"), self.draw("label"))
        group = place.group or "a"
        number = next(self.numbers)
        if name == "limit":
            return ["set_group_limit", group, self.random.choice([None, 0, 1, 2, 3])]
        if name == "rate":
            return ["set_group_rate", group, self.random.choice(OPTIONS["group_rate"])]
        if name == "pause":
            paused = [name for name, group in self.model.groups.items() if group.is_paused]
            return ["resume", self.random.choice(paused)] if paused and number % 3 else ["pause", place.group]
        if name == "add" or job is None:
            missing = [key for key in self.choices["key"] if key not in self.model.jobs]
            return [
                "add",
                self.random.choice([*missing * 4, self.draw("key")]),
                number,
                place,
                self.draw("delay"),
            ]
        if name in ("update", "move"):
            return [
                "add_or_update",
                job.key,
                number,
                place if name == "move" else job.place,
                self.draw("delay"),
            ]
        extra = {"write": [number], "fail": [f"error {number}"], "postpone": [self.draw("delay")]}
        return [name, job.key, *extra.get(name, [])]

    def command(self, first: str) -> None:
        """Run a command with one or more steps on the same job. Only the first step may be rejected."""
        model = self.model
        if model.is_full:  # the quota would reject it
            return self.wait()
        running = [job for job in model.jobs.values() if job.attempt]
        is_own = first.startswith("own ")
        if is_own and not running:
            return self._make_progress()
        job = self._pick_job(running if is_own else model.jobs.values()) if model.jobs else None
        owner = job if is_own else self.random.choice([None] * len(running) + [None, *running])
        held = owner.attempt if owner and (is_own or owner is not job) else None
        further = {name: 1 for name in self.mix.steps if name.removeprefix("own ") in COMMAND_STEPS}
        names = [*first.split("+"), *self._draw_steps(further, self.draw("further_steps") if further else 0)]

        model.run_on_failure()
        model.begin_command(held)
        steps: list[list[Any]] = []
        rejection = ""
        for name in names:
            step = self._draw_step(name.removeprefix("own "), job and model.jobs.get(job.key))
            try:
                getattr(model, step[0])(*step[1:])
            except tercet.Rejected as error:
                if steps:
                    continue
                rejection = str(error)
            steps.append(step)
            if rejection:
                break
        self._check_command(steps, held, rejection)

    def _check_command(
        self, steps: list[list[Any]], held: Attempt | None = None, rejection: str = ""
    ) -> None:
        model = self.model
        outcome = self._evaluate("run", steps, held=held)
        if rejection:
            assert isinstance(outcome, Failure) and rejection in outcome.message, outcome
        else:
            assert outcome == [{key: model.read(key) for key in model.jobs}, sorted(model.on_failure_calls)]
        model.begin_command(None)
        self._check()

    def stale_command(self) -> None:
        """Pass the ``held`` of an attempt that has ended or was cancelled."""
        stale = [attempt for attempt in self.started if not attempt.is_running]
        cancelled = [attempt for attempt in stale if attempt in self.model.attempts]
        if stale:
            held = self.random.choice(cancelled or stale[-3:])
            self.model.note(f"command with the held of {'a cancelled' if cancelled else 'an ended'} attempt")
            assert self._evaluate("run", [["discard", held.job.key]], held=held) == NOT_HELD
            self.model.run_on_failure()
            self._check()

    def operate(self) -> None:
        """Call a command for operators, with the job's state, with another one, or with none."""
        model = self.model
        action = self.random.choice(["retry", "delete", "fail"])
        job = self._pick_job(model.jobs.values()) if model.jobs and self.random.random() < 0.9 else None
        state = self.random.choice([None, job and job.state, self.random.choice(["ready", "running"])])

        def predict() -> None:
            if job is None:
                raise tercet.Rejected("has no job")
            if state not in (None, job.state):
                model.note(f"operator's {action} spares a job in another state")
                raise tercet.Rejected(f"no longer {state}")
            model.note(
                f"operator's {action} of a running job {'with' if state else 'without'} its state",
                job.attempt,
            )
            if action == "fail" or (action, state) == ("retry", "running"):
                model.fail(job.key, "operator")
            if action != "fail":
                getattr(model, action)(job.key)

        self._entry(f"jobs.{action}", job.key if job else "missing", state, predict=predict)

    # ---- workers

    def join(self) -> None:
        """Start a worker on a node, or let the worker of that node join again."""
        leases = {worker.node: lease for lease, worker in self.model.workers.items()}
        vacant = [node for node in self.choices["node"] if node not in leases]
        node = self.random.choice(vacant or self.choices["node"])
        arguments = (
            leases.get(node) or next(self.numbers),
            node,
            self.draw("slots") or 1,
            [self.draw("label")],
        )
        self._entry("jobs.join", *arguments, predict=lambda: self.model.join(*arguments))

    def _draw_report(self, attempt: Attempt) -> tuple[int, Ending, str]:
        is_sick = attempt.worker.node in self.choices["sick"]
        ending = Ending.FAILED if is_sick else self.draw("ending")
        is_interrupted = ending in (Ending.STOPPED, Ending.LOST)
        return attempt.token, ending, "stopped" if is_interrupted else f"error {next(self.numbers)}"

    def _report(self, lease: int, slots: int, attempts: list[Attempt], is_last: bool = False) -> None:
        arguments = lease, slots, [self._draw_report(attempt) for attempt in attempts], is_last
        lost = [lease] if is_last and self.random.random() < 0.3 else []
        self._entry("jobs.report", *arguments, predict=lambda: self.model.report(*arguments), lost=lost)

    def _pick_attempt(self) -> Attempt:
        attempts = self.model.attempts
        return self.random.choices(attempts, [1 + 4 * bool(attempt.job.update) for attempt in attempts])[0]

    def report(self) -> None:
        """Report one or two attempts of a worker. Sometimes that also changes its slots."""
        if not self.model.attempts:
            return self._make_progress()
        attempt = self._pick_attempt()
        worker = attempt.worker
        others = self.random.sample(self.model.attempts_of(worker), self.random.choice([0, 0, 1]))
        slots = self.draw("slots") if self.random.random() < 0.2 or not worker.slots else worker.slots
        self._report(worker.lease, slots, [attempt, *others])

    def stale_report(self) -> None:
        """Report any recent attempts, which may have ended, or belong to another worker."""
        if self.started:
            attempts = self.random.choices(self.started[-8:], k=2)
            self._report(attempts[0].worker.lease, attempts[0].worker.slots, attempts)

    def leave(self) -> None:
        """Stop a worker in order: it may need two reports, and omits the attempts that it has not started."""
        if not self.model.attempts:
            return self.join()
        worker = self._pick_attempt().worker
        attempts = self.model.attempts_of(worker)
        self.random.shuffle(attempts)
        if self.random.random() < 0.5:
            self._report(worker.lease, 0, [attempts.pop()])
        self._report(worker.lease, 0, attempts[: self.random.randint(0, len(attempts))], is_last=True)
        self.join()

    def lose(self) -> None:
        if self.model.attempts:
            self._entry(
                lost={self._pick_attempt().worker.lease for _ in range(self.random.choice([1, 1, 2]))}
            )
        self.join()

    def fetch(self) -> None:
        """Let the worker of a recent attempt ask for all recent tokens, including those of other workers."""
        if not self.started:
            return
        model = self.model
        worker = self.random.choice(model.attempts or self.started).worker
        asked = list(dict.fromkeys([*model.attempts, *self.started[-4:]]))
        self.random.shuffle(asked)
        running = [attempt for attempt in asked if attempt.is_running and attempt.worker is worker]
        late = model.attempts_to_return(running)
        expected = [
            (one.token, one.job.attempts, (one.job.key, one.job.value)) for one in running if one not in late
        ]
        model.note("fetch with an update", any(attempt.job.update for attempt in running))
        model.note("fetch with a cancelled attempt", len(running) < len(model.attempts_of(worker)))

        job_format = self.leader.definition.job_formats["jobs"]
        tokens = [attempt.token for attempt in asked]
        problem, fetched, returned = self._evaluate(
            "jobs.fetch", worker.lease, tokens, job_format.shape, False
        )
        decoded = [
            (token, number, job_format.codec.decode(b64decode(data))) for token, number, data in fetched
        ]
        assert (problem, decoded, sorted(returned)) == ("", expected, sorted(one.token for one in late))
        model.run_on_failure()
        self._check()

    # ---- time, space and deployments

    def _set_time(self, time: float) -> None:
        self.leader.time = self.model.now = time

    def wait(self) -> None:
        self._set_time(self.leader.time + self.draw("seconds"))
        self._entry()

    def wake(self) -> None:
        """Run the next entry that the leader has scheduled."""
        self._set_time(max(self.leader.time, min(self.leader.evaluator.next_due or 0, self.leader.time + 60)))
        self._entry()

    def elect(self) -> None:
        self.history.append("new leader")
        self.leader.restart()
        self._entry()

    def toggle_space(self) -> None:
        """A leader need not notice a full database at once, but it must notice space within a second."""
        self.model.is_full ^= True
        self.leader.room = 0 if self.model.is_full else inf
        self.history.append(f"room = {self.leader.room}")
        if self.model.is_full:
            self.elect()
        else:
            self._set_time(self.leader.time + 1)
            self._entry()

    def deploy(self) -> None:
        options = {name: self.draw(name) for name in OPTIONS}
        self.history.append(f"deploy {options}")
        assert not self.leader.deploy(_chores_with(json.dumps(options)))
        self.model.run_on_failure()
        self.model.deploy(options)
        self._check()

    # ---- checks

    def _check(self, lost: Collection[int] = ()) -> None:
        """Dispatch in the model, and compare all that an operator can see."""
        self.model.dispatch(lost)
        table = stored(self.leader)
        self._check_attempts(table)
        self._check_totals(table)
        for job in self.model.jobs.values():
            self._check_job(table, job)
        self._check_next_entry()

    def _check_attempts(self, table: StoredJobs) -> None:
        attempts = self.model.attempts
        actual = sorted((token, lease, key) for (lease, token), (key, _) in table.attempts.items())
        assert actual == [(attempt.token, attempt.worker.lease, attempt.job.key) for attempt in attempts]
        last_token = self.started[-1].token if self.started else 0
        self.started += [attempt for attempt in attempts if attempt.token > last_token]
        cancelled = [(one.job.key, one.worker.node) for one in attempts if not one.is_running]
        assert [(one.key, one.node) for one in table.oldest_cancelled(2)] == cancelled[:2]
        assert table.cancelled_count() == len(cancelled)
        oldest = table.oldest_running_since()
        assert (
            abs(oldest - attempts[0].since) < 1e-3 if oldest and attempts else oldest is None and not attempts
        )

    def _check_totals(self, table: StoredJobs) -> None:
        model = self.model
        counts = table.counts()
        for state, total in counts.items():
            listed = list(table.keys_in(state))  # type: ignore[arg-type]
            assert sorted(listed) == sorted(job.key for job in model.jobs.values() if job.state == state), (
                state
            )
            assert total == len(listed), state
        assert Counter(table.outcomes()) == Counter(model.outcomes)
        described = [describe_worker(*item) for item in table.workers.items()]
        assert [
            (one.lease, one.node, one.slots, one.busy, one.labels, one.failures) for one in described
        ] == [
            (
                lease,
                one.node,
                one.slots,
                len(model.attempts_of(one)),
                sorted({*one.labels} - {""}),
                one.failures,
            )
            for lease, one in sorted(model.workers.items())
        ]
        for lease, worker in model.workers.items():
            assert table.workers[lease].fetch_budget == worker.fetch_budget
        assert table.slots() == sum(worker.slots for worker in model.workers.values())

        ready = [model.jobs[key] for key in table.keys_in("ready")]
        for place in {job.place for job in ready}:
            ranks = [job.rank for job in ready if job.place == place and not job.has_run]
            assert ranks == sorted(ranks)
        assert table.oldest_ready_since() == min((int(job.since) for job in ready), default=None)
        served = {label for worker in model.workers.values() if worker.slots for label in worker.labels}
        assert table.unserved_labels() == sorted({job.place.label for job in ready} - served)

    def _check_job(self, table: StoredJobs, job: Job) -> None:
        model = self.model
        status = table.status(job.key, self.leader.evaluator.time)
        obstacle = model.obstacle(job)
        model.note(f"job waits for {obstacle}")
        blockers = [""]
        if obstacle == "group":
            blockers = [repr(other.key) for other in model.blockers(job)]
            if model.groups[job.place.group].was_unordered:  # the blocker may then be unknown
                blockers.append("")
        assert status.blocker in blockers, job.key
        assert tuple(_ERROR_WORDS.findall(status.error)) == job.errors, job.key
        node = job.attempt.worker.node if job.attempt else job.node
        assert status == tercet.JobStatus(
            job.state, job.attempts, node, status.error if job.errors else "", job.since, *job.place,
            obstacle, status.blocker, job.postponements, job.update is not None,  # type: ignore[arg-type]
        ), job.key  # fmt: skip
        if job.state == "ready" and (job.has_run or obstacle == "worker"):
            assert table.takers(job.key) == [worker.lease for worker in model.takers(job)]

    def _check_next_entry(self) -> None:
        """The leader must wake up for everything that waits only for the time, and must not spin."""
        model = self.model
        times = [model.next_run[1]] if model.next_run and model.options["periodic"] else []
        for job in model.jobs.values():
            waits = {"time": job.since, "rate": model.next_start(job), "space": model.now + 1}
            times.append(waits.get(model.obstacle(job) or "", inf))
        due = self.leader.evaluator.next_due
        if any(job.awaits_on_failure for job in model.jobs.values()):
            assert due is not None and due <= model.now
        else:
            assert model.now < (inf if due is None else due) <= min(times, default=inf) + 1e-9

    def _check_emptying(self) -> None:
        """Without jobs, workers and controls, the table keeps at most its header and the failed nodes."""
        model = self.model
        if model.is_full:
            self.toggle_space()
        self._entry(lost=list(model.workers))
        steps: list[list[Any]] = [["delete", key] for key in model.jobs]
        for group in "ab":
            steps += [["resume", group], ["set_group_limit", group, None], ["set_group_rate", group, None]]
        model.run_on_failure()
        for name, *arguments in steps:
            getattr(model, name)(*arguments)
        self._check_command(steps)
        if not model.next_run:
            self._set_time(model.now + 60)
            self._entry()
            assert self.leader.evaluator.next_due is None
            rows = sum(len(rows) for name, rows in self.leader.state().items() if ".jobs" in name)
            assert rows == 1 + len(model.failed_nodes)
