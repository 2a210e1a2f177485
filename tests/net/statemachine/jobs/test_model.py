"""A leader's job table behaves as ``JobModel`` predicts, above all where one step follows another.

Uniformly random steps rarely build on each other. Each *theme* therefore draws from few steps and options,
and names the situations that its runs must reach. ``JobModel.note`` records those.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import pytest

from tercet.net.statemachine.jobs.scheduler import Ending

from tests.support.net.statemachine.job_comparison import OPTIONS, Mix, Run
from tests.support.net.statemachine.job_model import PERIODIC_KEY
from tests.support.plugins.tiers import nightly_except

STEPS_PER_RUN = 90
RUNS_MIN = 2
RUNS_MAX = 20
#: Nothing but the slots delays a job.
UNLIMITED: dict[str, Any] = {"rate": [None], "group_rate": [None], "periodic": [{}], "delay": [0]}
ONE_LINE: dict[str, Any] = {**UNLIMITED, "group": [""], "label": [""], "priority": [0]}
#: Each combination of options needs a class, whose definition takes as long as 30 steps.
ONE_CLASS: dict[str, Any] = {
    **{name: values[:1] for name, values in OPTIONS.items()},
    "max_attempts": [4],
    "backoff": [1],
}
FAILURES = [Ending.FAILED, Ending.NO_SPACE, Ending.STOPPED, Ending.LOST]


class Theme(NamedTuple):
    mix: Mix
    situations: list[str]


def with_updates(steps: Iterable[str]) -> list[str]:
    return [f"{step} with {update} update" for step in steps for update in ("an", "a moving")]


THEMES = {
    "repeated postponements": Theme(
        Mix(
            {"own postpone": 8, "retry": 1, "add": 0.5, "own delete": 0.5},
            {**ONE_LINE, "group": ["a"], "group_limit": [1], "ordered": [True], "max_postponements": [3],
             "key": "012", "further_steps": [0]},
        ),
        ["postpone, then postpone", "postpone, then excess postpone", "excess postpone, then retry",
         "retry restores the place after one postponement", "retry restores the place after several"],
    ),
    "a postponed job starts anew": Theme(
        Mix(
            {"own postpone": 2, "fail+update": 2, "retry": 2, "report": 2, "add": 1},
            {**ONE_LINE, "key": "012", "slots": [1], "node": ["n1"], "max_postponements": [3]},
        ),
        ["retry restores no place of an earlier series"],
    ),
    "postponements among other steps": Theme(
        Mix(
            {"own postpone": 6, "wake": 4, "report": 3, "update": 1, "add": 2, "postpone": 2},
            {**UNLIMITED, "key": "0123", "delay": [0, 0, 2], "max_postponements": [3], "max_attempts": [4]},
        ),
        ["FAILED, then postpone", "postpone, then FAILED", "postpone, then update", "update keeps a backoff",
         "postpone with the held of another job"],
    ),
    "a task ends its attempt with an update": Theme(
        Mix(
            {"update": 3, "move": 3, "own fail": 2, "own delete": 2, "own postpone": 3, "add": 1, "wake": 1},
            {**UNLIMITED, "key": "012", "label": [""], "delay": [0, 0, 0, 2], "max_postponements": [1],
             "further_steps": [0]},
        ),
        [*with_updates(["own fail", "own delete", "postpone"]), "excess postpone with a moving update",
         "second update with a later delay"],
    ),
    "values with an update": Theme(
        Mix(
            {"update": 6, "own write": 2, "write": 2, "fetch": 2, "own write+postpone": 1,
             "own fail+write": 1, "own postpone+write": 1, "own postpone+update+write": 1,
             "own fail+delete+add": 1, "own delete": 1},
            {**ONE_LINE, "key": "01", "slots": [3], "max_postponements": [3]},
        ),
        ["own write with an update", "write with an update", "write to the job of another attempt",
         *(f"{step} after the end of an attempt with an update" for step in ("write", "update", "delete")),
         "fetch with an update"],
    ),
    "a report meets an update": Theme(
        Mix(
            {"update": 3, "move": 3, "report": 5, "add": 1, "wake": 1},
            {**UNLIMITED, "key": "012", "max_attempts": [3], "backoff": [1], "delay": [0, 0, 0, 2],
             "ending": [Ending.FINISHED, Ending.FAILED, Ending.NOT_STARTED, Ending.STOPPED]},
        ),
        with_updates(["FINISHED", "FAILED", "NOT_STARTED", "STOPPED"]),
    ),
    "last attempts": Theme(
        Mix(
            {"update": 2, "move": 1, "report": 6, "retry": 1, "add": 1, "wake": 2},
            {**UNLIMITED, "key": "012", "group": ["a", "a", ""], "group_limit": [1], "max_attempts": [1, 2],
             "on_failure": ["note_failure"], "ending": FAILURES},
        ),
        [*(f"last {ending.name} of a running job" for ending in FAILURES), "last FAILED with an update",
         "update of a failed job", "retry of a failed job", "group waits for on_failure"],
    ),
    "cancellations": Theme(
        Mix(
            {"update": 2, "move": 2, "delete": 2, "fail": 2, "retry": 2, "add": 3, "report": 4,
             "stale_command": 1, "fetch": 1},
            {**UNLIMITED, "key": "012", "slots": [3], "on_failure": ["note_failure"]},
        ),
        [*with_updates(["delete", "fail"]), "fail, then retry", "fail of a failed job",
         "retry before on_failure", "delete before on_failure",
         "cancelled attempt ends while its key runs again",
         "command with the held of a cancelled attempt", "fetch with a cancelled attempt"],
    ),
    "operators": Theme(
        Mix({"operate": 8, "add": 3, "report": 3, "update": 2}, {**UNLIMITED, "delay": [0, 0, 5]}),
        [*(f"operator's {action} spares a job in another state" for action in ("retry", "delete", "fail")),
         *(f"operator's retry of a running job {word} its state" for word in ("with", "without")),
         "retry of a scheduled job", "fail of a scheduled job", "fail of a ready job",
         "update shortens a delay"],
    ),
    "workers leave": Theme(
        Mix(
            {"leave": 3, "add": 5, "stale_report": 2, "stale_command": 1, "delete": 1, "wake": 1,
             "join": 0.5},
            {**UNLIMITED, "node": ["n1", "n2"], "slots": [3, 4], "group": ["", "", "a"], "max_attempts": [6]},
        ),
        ["last report with several ends", "last report leaves several attempts",
         "lease ends with the last report", "report without slots leaves attempts",
         "last report follows a report without slots", "report of a removed worker",
         "report of an attempt that has ended", "report of another worker's attempt",
         "command with the held of an ended attempt", "second join", "job waits for worker"],
    ),
    "workers are lost": Theme(
        Mix(
            {"lose": 3, "report": 3, "add": 2, "update": 1, "delete": 1, "wake": 3},
            {**UNLIMITED, "max_attempts": [4, 6], "node": ["n1", "n2"]},
        ),
        ["lost worker has several attempts", "removed worker has a cancelled attempt", "LOST with an update",
         "second interruption after an error", "join after 2 failed leases", "LOST, then LOST"],
    ),
    "a node keeps restarting": Theme(
        Mix(
            {"lose": 2, "report": 3, "add": 2, "wake": 1},
            {**ONE_LINE, "max_attempts": [4], "backoff": [0], "slots": [1], "node": ["n1", "n2"],
             "ending": [Ending.FINISHED, Ending.FINISHED, Ending.FAILED]},
        ),
        ["restarts make a worker suspect", "join after 1 failed leases"],
    ),
    "a sick worker": Theme(
        Mix(
            {"report": 6, "add": 2, "wake": 2},
            {**ONE_LINE, "key": "01234", "sick": ["n1"], "node": ["n1", "n2", "n3"], "slots": [1, 2],
             "max_attempts": [6], "backoff": [0], "group": ["", "", "a"],
             "ending": [Ending.FINISHED, Ending.FAILED, Ending.NOT_STARTED]},
        ),
        ["late retry waits for a busy worker", "start accepts a worker that is suspect",
         "start accepts a worker that has failed",
         *(f"start avoids a worker that {flaw}"
           for flaw in ("is suspect", "has failed", "has returned a job", "has last had the job")),
         "first start avoids a worker that is suspect"],
    ),
    "probes": Theme(
        Mix(
            {"report": 6, "add": 3, "wait": 2},
            {**ONE_LINE, "key": "012", "sick": ["n1", "n2"], "slots": [2, 3], "max_attempts": [1, 6],
             "backoff": [0], "seconds": [5, 31], "ending": [Ending.FINISHED]},
        ),
        ["probe", "job without spare attempts is no probe"],
    ),
    "workers postpone": Theme(
        Mix(
            {"own postpone": 4, "wake": 3, "report": 1, "add": 1, "retry": 1},
            {**ONE_LINE, "key": "0123", "slots": [2, 3], "max_postponements": [3], "further_steps": [0],
             "ending": [Ending.FINISHED]},
        ),
        [f"start avoids a worker that {flaw}" for flaw in ("has last had the job", "has returned a job")],
    ),
    "late fetches": Theme(
        Mix(
            {"add": 4, "report": 4, "wait": 4, "fetch": 6},
            {**UNLIMITED, "rate": [32], "group_rate": [None, 32], "group_limit": [2], "label": [""],
             "node": ["n1", "n2"], "slots": [4], "seconds": [1 / 8, 1 / 8, 1 / 4, 1 / 4, 1 / 2, 61],
             "ending": [Ending.NOT_STARTED, Ending.NOT_STARTED, Ending.FINISHED]},
        ),
        [*(f"fetch returns an attempt that is {reason}"
           for reason in ("behind the rate of the table", "behind the rate of a group",
                          "much newer than another")),
         "budget keeps an attempt", "budget has lapsed", "quick attempt limits the budget"],
    ),
    "outages": Theme(
        Mix(
            {"report": 8, "add": 1, "join": 1},
            {**ONE_LINE, "label": ["", "gpu"], "max_attempts": [6], "backoff": [0], "slots": [1, 2],
             "ending": [Ending.FINISHED, *[Ending.FAILED] * 3]},
        ),
        [*(f"success after {failures} failures, while another worker has more" for failures in (2, 3)),
         "failure with a shared label", "failure with an exclusive label"],
    ),
    "rates and pauses": Theme(
        Mix(
            {"add": 4, "report": 4, "wake": 4, "wait": 1, "pause": 2, "rate": 2, "elect": 0.5, "fetch": 1},
            {**UNLIMITED, "rate": [1, 32], "group_rate": [0.25], "group_limit": [2], "slots": [3],
             "ending": [Ending.FINISHED, Ending.FINISHED, Ending.STOPPED]},
        ),
        [*(f"start {when} the rate of {scope} allows" for when in ("just as", "long after")
           for scope in ("a group", "the table")),
         "higher rate shortens the wait of a group", "resume while a rate delays", "job waits for pause",
         *(f"fetch returns an attempt in a pause of {scope}" for scope in ("a group", "the table"))],
    ),
    "turns and limits": Theme(
        Mix(
            {"add": 5, "report": 5, "limit": 1, "pause": 0.5, "move": 1, "wake": 1},
            {**UNLIMITED, "fair": [True], "priority": [0], "slots": [1], "backoff": [0], "max_attempts": [4],
             "ending": [Ending.FINISHED, Ending.FINISHED, Ending.FAILED]},
        ),
        ["turn precedes arrival", "job waits for group", "move of a ready job",
         "pause of a group without jobs", "higher limit releases a job"],
    ),
    "several turns in one dispatch": Theme(
        Mix(
            {"leave": 2, "report": 3, "add": 2},
            {**ONE_LINE, "fair": [True], "group": ["", "", "a"], "group_limit": [2], "node": ["n1"],
             "slots": [3], "backoff": [0], "max_attempts": [3], "ending": [Ending.FINISHED, Ending.FAILED]},
        ),
        ["late retries share the turn of their line"],
    ),
    "periodic jobs": Theme(
        Mix(
            {"wake": 4, "wait": 2, "report": 4, "delete": 0.5, "fail": 1, "update": 1, "elect": 0.5},
            {**UNLIMITED, "periodic": [{PERIODIC_KEY: 2}], "key": "01", "max_attempts": [4], "delay": [0, 5]},
        ),
        [*(f"period of a {state} job" for state in ("missing", "scheduled", "running", "failed")),
         "missed periods merge", "period ends a backoff"],
    ),
    "a full database": Theme(
        Mix(
            {"toggle_space": 2, "report": 5, "wake": 3, "add": 2, "operate": 1, "retry": 2, "update": 1},
            {**UNLIMITED, "key": "012", "max_attempts": [6], "delay": [0, 5],
             "ending": [Ending.NO_SPACE, Ending.FAILED]},
        ),
        ["due retry waits for space", "space releases a retry", "NO_SPACE, then retry"],
    ),
    "deployments change the order": Theme(
        Mix(
            {"deploy": 2, "add": 4, "report": 4, "wake": 1},
            {**ONE_CLASS, "group": ["a", "b"], "label": [""], "group_limit": [1, 2], "ordered": [True, False],
             "fair": [False, True]},
        ),
        [f"deployment changes {option}" for option in ("group_limit", "ordered", "fair")],
    ),
    "deployments change the times": Theme(
        Mix(
            {"deploy": 3, "add": 3, "report": 4, "wake": 2, "wait": 1},
            {**ONE_CLASS, "key": "0123", "rate": [None, 0.25, 1], "seconds": [1 / 4, 5],
             "periodic": [{}, {PERIODIC_KEY: 2}, {PERIODIC_KEY: 8}]},
        ),
        ["deployment changes periodic", "higher rate shortens the wait of the table"],
    ),
}  # fmt: skip


@pytest.mark.parametrize("name", THEMES)
def test_table_matches_the_model_in_each_situation_of_a_theme(name: str) -> None:
    mix, situations = THEMES[name]
    missing = set(situations)
    for seed in range(RUNS_MAX):
        missing -= Run(mix, seed).take_steps(STEPS_PER_RUN)
        if seed + 1 >= RUNS_MIN and not missing:
            break
    assert not missing, "no run has reached these situations: adjust the mix of the theme"


@pytest.mark.costly
@pytest.mark.parametrize("first_seed", nightly_except(range(100, 600, 10), [100]))
def test_table_matches_the_model_if_the_themes_mix(first_seed: int) -> None:
    steps: dict[str, float] = {}
    for theme in THEMES.values():
        for step, weight in theme.mix.steps.items():
            steps[step] = steps.get(step, 0) + weight
    for seed in range(first_seed, first_seed + 10):
        Run(Mix(steps), seed).take_steps(2 * STEPS_PER_RUN)
