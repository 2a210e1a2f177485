"""Run a Hypothesis state machine with a seed, and check that its runs reach the states that it exists for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import hypothesis
from hypothesis.internal.conjecture import providers
from hypothesis.internal.conjecture.engine import ConjectureRunner
from hypothesis.stateful import run_state_machine_as_test


@contextmanager
def _independent_examples() -> Iterator[None]:
    """Make the examples depend only on the seed, and not on the imported modules or on each other."""
    # Hypothesis also draws the constants of all imported modules, which differ with the selected tests.
    without_constants = patch.object(
        providers.HypothesisProvider, "_maybe_draw_constant", lambda *_, **__: None
    )
    # It follows each example with several near copies, which cost as much as new ones.
    without_copies = patch.object(ConjectureRunner, "generate_mutations_from")
    with without_constants, without_copies:
        yield


def search_model(
    create: Callable[[], Any],
    wanted: Collection[object],
    *,
    seed: int | None,
    examples: int,
    steps: int,
    runs_min: int = 1,
    **settings: Any,
) -> None:
    """Fail if a run fails, or if fewer than ``runs_min`` runs reach one of the ``wanted`` states.

    Args:
        create: Returns a state machine, which adds the states that it reaches to its set ``reached``.
        seed: None draws new examples each time.
        settings: Further ones of Hypothesis.
    """
    runs: list[set[object]] = []

    @hypothesis.seed(seed)
    def create_and_record() -> Any:
        machine = create()
        runs.append(machine.reached)
        return machine

    limits = hypothesis.settings(
        max_examples=examples,
        stateful_step_count=steps,
        database=None,
        suppress_health_check=list(hypothesis.HealthCheck),
        **settings,
    )
    with _independent_examples():
        run_state_machine_as_test(create_and_record, settings=limits)  # type: ignore[no-untyped-call]
    counts = Counter(state for reached in runs for state in reached)
    rare = {state: counts[state] for state in wanted if counts[state] < runs_min}
    assert not rare, f"fewer than {runs_min} of {len(runs)} runs have reached these states: {rare}"
