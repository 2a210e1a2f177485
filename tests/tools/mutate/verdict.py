"""Run the tests of a mutant until one fails because of it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from .runner import Outcome, Runner
from .source import Mutant, Source

#: A test hangs if it takes this many times as long as without the mutant, and ``_MARGIN_SECONDS`` more.
_SLOWDOWN: Final = 4
_MARGIN_SECONDS: Final = 2


class Result(msgspec.Struct):
    mutant: Mutant
    tests: int  # that execute the statement
    passed: int = 0
    cpu_seconds: float = 0
    killed_by: str | None = None
    message: str = ""

    def summary(self) -> str:
        mutant = self.mutant
        if self.killed_by:
            verdict = f"killed by {self.killed_by}"
        elif self.tests:
            verdict = f"survived {self.passed} of {self.tests} tests"
        else:
            verdict = "survived, as no test executes it"
        return f"{mutant.path}:{mutant.line} {mutant.function} ({mutant.id}): {verdict}"


def check_mutant(
    runner: Runner, source: Source, mutant: Mutant, tests: Mapping[str, Outcome], budget: float
) -> Result:
    """Run ``tests`` in order, and start none after ``budget`` CPU seconds.

    A test kills the mutant only if, in processes of its own, it passes without it and fails or hangs with it.
    """
    result = Result(mutant, len(tests))
    apply = partial(source.apply, mutant)
    remaining = deque(tests)

    def run_alone(test: str, limit: float, prepare: Callable[[], None] = lambda: None) -> Outcome:
        with runner.start([test], prepare) as worker:
            outcome = worker.run_next(limit)
        result.cpu_seconds += outcome.cpu_seconds
        return outcome

    def next_suspect() -> str | None:
        """Run tests in one worker until one does not pass. Return it if the mutant may be the cause."""
        with runner.start(remaining, apply) as worker:
            while remaining and result.cpu_seconds < budget:
                test = remaining.popleft()
                has_duration = tests[test].status != "stopped"
                outcome = worker.run_next(
                    _limit(tests[test]) if has_duration else budget - result.cpu_seconds
                )
                result.cpu_seconds += outcome.cpu_seconds
                if outcome.status != "passed":
                    return test if has_duration or outcome.status == "failed" else None
                result.passed += 1
        return None

    while remaining and result.cpu_seconds < budget:
        suspect = next_suspect()
        if suspect is None:
            continue
        original = run_alone(suspect, 2 * budget)
        if original.status != "passed":
            continue
        mutated = run_alone(suspect, _limit(original), apply)
        if mutated.status != "passed":
            result.killed_by = suspect
            result.message = mutated.message
            break
        result.passed += 1
    return result


def _limit(original: Outcome) -> float:
    return _SLOWDOWN * original.cpu_seconds + _MARGIN_SECONDS
