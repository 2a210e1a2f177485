"""Find out whether a failure depends on state that an earlier run has left in a module.

All runs of a simulated test share one interpreter. A *plan* is the seed and the fault schedule that should
determine a run. If a plan fails here but passes in a new interpreter, an earlier run is the probable cause,
and the command to replay the plan would not reproduce the failure.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from typing import Final

from tercet.net.common.exception_groups import only_leaf
from tercet.sim.engine.escape_guard import Escape

from .plan import TestPlan
from .runs import SimulationResult

__all__ = ["StateLeaked", "find_leak"]

#: Real seconds for a new interpreter. After that, the failure is reported as it is.
_TIMEOUT_SECONDS: Final = 120.0
#: If Python has drawn this process's hash seed, the failure may need another one, so several are tried.
_HASH_SEEDS: Final = ("1", "2", "3", "4")
_TESTS_FAILED: Final = 1  # pytest.ExitCode.TESTS_FAILED
_ADVICE: Final = (
    "All runs share the state of modules, such as globals, caches, pools and class attributes. Create that"
    " state inside the test or its programs, or reset it at the start of the test."
)


class StateLeaked(AssertionError):
    """The test fails only after earlier runs in the same interpreter. Its own error is the cause."""


def find_leak(
    failure: SimulationResult,
    has_first_run_passed: bool,
    play: Callable[[TestPlan], SimulationResult],
    pytest_command: Sequence[str] | None,
) -> StateLeaked | None:
    """Return the error to report if the failure needs an earlier run, or None if nothing shows that.

    Args:
        failure: The failing run that the search has found.
        has_first_run_passed: Whether the first run of the test, which has no faults, has passed.
        play: Runs the test in this interpreter.
        pytest_command: Runs only this test in a new interpreter. None if the test is not run by pytest.
    """
    assert failure.error is not None
    error = only_leaf(failure.error)
    # An ``Escape`` says that a program has accessed the real system, and already names the call to blame.
    if isinstance(error, Escape):
        return None
    evidence = _find_evidence(failure, has_first_run_passed, play, pytest_command)
    if evidence is None:
        return None
    return StateLeaked(
        f"state leaked from an earlier run: {evidence}.\n{_ADVICE}\n"
        "If there is no such state, the test depends on something random, such as the order of a set.\n"
        f"The consequence was {type(error).__name__}: {error}"
    )


def _find_evidence(
    failure: SimulationResult,
    has_first_run_passed: bool,
    play: Callable[[TestPlan], SimulationResult],
    pytest_command: Sequence[str] | None,
) -> str | None:
    """Run the test again, and describe what shows that the failure needs an earlier run. None if nothing.

    The arguments are those of ``find_leak``.
    """
    if pytest_command is not None:
        passes_in_isolation = _replay_in_new_interpreter(pytest_command, failure.plan)
        if passes_in_isolation is not None:
            return "the same plan passes in a new interpreter" if passes_in_isolation else None
    # The test cannot be run in a new interpreter, so look for evidence in this one. If the failing run has no
    # faults, repeat the first run, which had none either. If that passed then and fails now, some state has
    # changed in between.
    if has_first_run_passed and not failure.plan.schedule:
        first_plan = TestPlan(seed=0)
        if play(first_plan).error:
            return "the first run passed, but fails when it is repeated"
    return None


def _replay_in_new_interpreter(pytest_command: Sequence[str], plan: TestPlan) -> bool | None:
    """Return whether the test passes with this plan in a new interpreter, or None if pytest cannot run it."""
    with tempfile.TemporaryDirectory() as directory:  # pytest would clear the directories of this session
        private_directories = [f"--basetemp={directory}/tmp", "-o", f"cache_dir={directory}/cache"]
        return _passes_with_each_hash_seed([*pytest_command, *private_directories, f"--tercet-replay={plan}"])


def _passes_with_each_hash_seed(command: Sequence[str]) -> bool | None:
    """Return whether a pytest command passes with this process's hash seed, or None if it cannot run.

    If Python has drawn that seed at random, the command must pass with several fixed ones instead.

    The hash seed decides the order of sets, on which a failure may depend. A random seed cannot be read back,
    so a pass with just one other seed would prove little.
    """
    own_seed = os.environ.get("PYTHONHASHSEED", "")
    seeds = (own_seed,) if own_seed.isdigit() else _HASH_SEEDS
    for seed in seeds:
        try:
            done = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=os.environ | {"PYTHONHASHSEED": seed},
                timeout=_TIMEOUT_SECONDS,
            )
        except (OSError, subprocess.TimeoutExpired):
            return None
        if done.returncode == _TESTS_FAILED:
            return False
        # Any other code means that pytest could not run the test, for example because of a usage error.
        if done.returncode != 0:
            return None
    return True
