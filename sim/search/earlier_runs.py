"""Find out whether a failure depends on state that an earlier run has left in a module.

All runs of a simulated test share one interpreter. If a plan fails here but passes in a new interpreter, an
earlier run is the probable cause, and the command to replay the plan would not reproduce the failure.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Sequence
from typing import Final

from tercet.net.common.exception_groups import only_leaf

from ..engine.escape_guard import Escape
from .plan import TestPlan
from .runs import RunPlan, SimulationResult

#: Real seconds for a new interpreter. After that, the failure is reported as it is.
_REPLAY_TIMEOUT_SECONDS: Final = 120.0
#: If Python has drawn this process's hash seed, the failure may need another one, so several are tried.
_FALLBACK_HASH_SEEDS: Final = ("1", "2", "3", "4")
_EXIT_CODE_TESTS_FAILED: Final = 1  # pytest.ExitCode.TESTS_FAILED
_ADVICE: Final = (
    "All runs share the state of modules, such as globals, caches, pools and class attributes. Create that"
    " state inside the test or its programs, or reset it at the start of the test."
)


class StateLeaked(AssertionError):
    """The test fails only after earlier runs in the same interpreter. Its own error is the cause."""


def find_leak(
    failure: SimulationResult,
    has_first_run_passed: bool,
    run_plan: RunPlan,
    pytest_command: Sequence[str] | None,
) -> StateLeaked | None:
    """Return the error to report if the failure needs an earlier run, or None if nothing shows that.

    Args:
        failure: The failing run that the search has found.
        has_first_run_passed: Whether the first run of the test, which has no faults, has passed.
        run_plan: Runs the test in this interpreter.
        pytest_command: Runs only this test in a new interpreter. None if the test is not run by pytest.
    """
    assert failure.error is not None
    error = only_leaf(failure.error)
    # An ``Escape`` says that a program has accessed the real system, and already names the call to blame.
    if isinstance(error, Escape):
        return None
    evidence = _find_evidence_of_leak(failure, has_first_run_passed, run_plan, pytest_command)
    if evidence is None:
        return None
    return StateLeaked(
        f"state leaked from an earlier run: {evidence}.\n{_ADVICE}\n"
        "If there is no such state, the test depends on something random, such as the order of a set.\n"
        f"The consequence was {type(error).__name__}: {error}"
    )


def _find_evidence_of_leak(
    failure: SimulationResult,
    has_first_run_passed: bool,
    run_plan: RunPlan,
    pytest_command: Sequence[str] | None,
) -> str | None:
    """Run the test again to find out whether the failure needs an earlier run. See ``find_leak``.

    Returns:
        A sentence for the report that states the evidence, or None if there is none.
    """
    if pytest_command is not None:
        passes_in_isolation = _passes_in_new_interpreter(pytest_command, failure.plan)
        if passes_in_isolation is True:
            return "the same plan passes in a new interpreter"
        if passes_in_isolation is False:  # it fails without any earlier run too
            return None
    # There is no pytest command, or it could not run the test. So look for evidence in this interpreter, by
    # repeating the search's first run. If that passed then and fails now, some state has changed in between.
    # The first run had no faults, so this explains only a failure that has none either.
    failure_has_faults = bool(failure.plan.schedule or failure.storm_faults)
    if has_first_run_passed and not failure_has_faults:
        first_plan = TestPlan(seed=0)
        if run_plan(first_plan).error:
            return "the first run passed, but fails when it is repeated"
    return None


def _passes_in_new_interpreter(pytest_command: Sequence[str], plan: TestPlan) -> bool | None:
    """Return whether the test passes with this plan in a new interpreter, or None if pytest cannot run it."""
    with tempfile.TemporaryDirectory() as directory:  # pytest would clear the directories of this session
        private_directories = [f"--basetemp={directory}/tmp", "-o", f"cache_dir={directory}/cache"]
        # Without ``--runxfail``, pytest would exit with 0 after an expected failure.
        replay_options = [f"--tercet-replay={plan}", "--runxfail", "--tb=no"]
        return _passes_with_each_hash_seed([*pytest_command, *private_directories, *replay_options])


def _passes_with_each_hash_seed(command: Sequence[str]) -> bool | None:
    """Return whether a pytest command passes with each hash seed to try, or None if it cannot run."""
    for seed in _hash_seeds_to_try():
        try:
            process = subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=os.environ | {"PYTHONHASHSEED": seed},
                timeout=_REPLAY_TIMEOUT_SECONDS,
            )
        except (OSError, subprocess.TimeoutExpired):
            return None
        if process.returncode == _EXIT_CODE_TESTS_FAILED:
            return False
        # Any other code means that pytest could not run the test, for example because of a usage error.
        if process.returncode != 0:
            return None
    return True


def _hash_seeds_to_try() -> Sequence[str]:
    """Return this process's hash seed, or several fixed ones if Python has drawn it at random.

    The hash seed decides the order of sets, on which a failure may depend. A random seed cannot be read back,
    and a pass with just one other seed would prove little.
    """
    own_seed = os.environ.get("PYTHONHASHSEED", "")
    return (own_seed,) if own_seed.isdigit() else _FALLBACK_HASH_SEEDS
