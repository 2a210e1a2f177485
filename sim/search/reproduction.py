"""Run a known plan again: for the report of its failure, or because ``--tercet-replay`` names it."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator
from types import TracebackType
from typing import NamedTuple

import trio

from tercet.core.errors import TercetError
from tercet.core.suggest import unknown_name_message
from tercet.net.real.pipes import write_output

from ..engine.origins import is_internal
from ..faults.schedules import require_valid_schedule
from ..host_os.preemption import Preempt, Preemption
from ..story.selection import tell_story
from .failure_report import events_of, format_explanation, format_failure
from .hypothesis_calls import is_called_by_given, is_reported
from .invocation import Invocation
from .plan import TestPlan
from .runner import Runner
from .runs import SimulationResult, WorldConfig
from .summary import Summary

__tracebackhide__ = True  # pytest shows only the test's frames

#: A real server may wake its clients in another order, so a plan is tried this often to repeat a failure.
_TRIES_WITH_REAL_SERVERS = 3
#: Faults cause these errors, so the frames of the library that raised one would not help the user.
_ERRORS_CAUSED_BY_FAULTS = (
    TercetError,
    trio.TooSlowError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
)


class _Reproduction(NamedTuple):
    """The run of a failing plan that the report shows."""

    result: SimulationResult
    trace: list[bytes]  # the members' trace in chunks; empty if there is none
    tries: int = 1  # how often the plan was repeated to get it


def replay_plan(
    runner: Runner, config: WorldConfig, plan: TestPlan, summary: Summary
) -> SimulationResult | None:
    """Run one plan, or with real servers a few times. Return the run that fails, or None.

    Raises:
        ValueError: A fault of the plan is invalid, or cannot fire in this test.
    """
    # Preemptions of threads are in the schedule too, but this validation knows only ordinary faults.
    faults = [fault for fault in plan.schedule if not isinstance(fault, Preemption)]
    require_valid_schedule(faults, seconds=config.limit)
    # A real server is not fully deterministic, so one pass does not show that the failure is gone.
    tries_max = _TRIES_WITH_REAL_SERVERS if config.servers else 1
    for tries in range(1, tries_max + 1):
        result = runner.run_plan(plan)
        if result.error is not None:
            if tries > 1:
                print(f"The replay failed only in try {tries}: a real server varies.", file=sys.stderr)
            return result
        # The hosts and the duration of the test are known only after a run.
        _require_faults_can_fire(result)
        summary.add_replay(result)
    return None


def error_with_report(
    runner: Runner, config: WorldConfig, invocation: Invocation, failure: SimulationResult
) -> BaseException:
    """Return the error to raise for a failing run, with the report for the user in its notes.

    The run is repeated first, to record the details for the report. This also prints the output of the
    run, and saves the files that the report refers to.
    """
    reproduction = _reproduce(runner, config, invocation, failure)
    repeated_run = reproduction.result
    # A nondeterministic test may pass when it is repeated. The error and the output then come from the
    # original run, and the report says that the two runs differ.
    failed_run = repeated_run if repeated_run.error else failure
    error = failed_run.error
    assert error is not None
    if invocation.is_replay:
        _note_unfired_fault(error, repeated_run)
    if reproduction.tries > 1:
        tries = reproduction.tries
        error.add_note(f"A real server does not always repeat a run: the report took {tries} tries.")
    runner.show_output(failed_run)
    # These come from the test's calls of ``hypothesis.note`` and ``data.draw``.
    for note in repeated_run.notes:
        error.add_note(note)
    commands = _save_artifacts(invocation, repeated_run, error, reproduction.trace)
    error.add_note(format_failure(repeated_run, commands, original=failure))
    return error


def _reproduce(
    runner: Runner, config: WorldConfig, invocation: Invocation, failure: SimulationResult
) -> _Reproduction:
    """Return the run to describe in the report of a failure, with its trace and the number of tries.

    This normally runs the failing plan again, to record details that the search omits. A run with real
    servers is not fully deterministic, so it can take several tries to fail again.
    """
    if not _should_repeat(invocation, failure):
        return _Reproduction(failure, trace=[])
    if config.servers:
        return _repeat_with_real_servers(runner, failure)
    return _repeat_with_recording(runner, failure)


def _should_repeat(invocation: Invocation, failure: SimulationResult) -> bool:
    """Return whether to repeat a failing run for its report. Only a test with ``@given`` may skip it."""
    if not is_called_by_given():
        return True
    # Many examples fail while Hypothesis shrinks their data. Repeating the run of each would be slow.
    if not invocation.is_replay and not is_reported():
        return False
    # This is the last example, or the replay of a single plan. Repeat the run, unless the test has called
    # Hypothesis's ``data.draw``, which would return other values the second time.
    return not failure.has_drawn


def _repeat_with_recording(runner: Runner, failure: SimulationResult) -> _Reproduction:
    """Run a failing plan again, and record the members' trace and the programs' file, lock and SQL calls.

    Recording is too slow for the search, so only the run for the report does it.
    """
    trace: list[bytes] = []
    result = runner.run_plan(failure.plan, trace.append, records_calls=True)
    preempts_in_code = Preempt.CODE in failure.plan.preempt
    if preempts_in_code and not result.repeats(failure):
        # To preempt threads inside Python code, the simulator observes their function calls. That is slow, so
        # it stops after a fixed number of calls. Recording adds calls of its own, so the preemptions may end
        # earlier than in the failing run. Repeat the run without recording.
        trace.clear()
        result = runner.run_plan(failure.plan, trace.append, records_calls=False)
    return _Reproduction(result, trace)


def _repeat_with_real_servers(runner: Runner, failure: SimulationResult) -> _Reproduction:
    """Repeat a failing plan with recording, up to a few times, until a run fails just like ``failure``.

    A real server, such as PostgreSQL, is not fully deterministic. If no try matches, return the last one, or
    the original run if the last one has passed.
    """
    for tries in range(1, _TRIES_WITH_REAL_SERVERS + 1):
        reproduction = _repeat_with_recording(runner, failure)._replace(tries=tries)
        if reproduction.result.error and reproduction.result.repeats(failure):
            return reproduction
    if reproduction.result.error is None:  # its timeline would not show the failure
        return _Reproduction(failure, trace=[], tries=_TRIES_WITH_REAL_SERVERS)
    return reproduction


def _save_artifacts(
    invocation: Invocation, result: SimulationResult, error: BaseException, trace: list[bytes]
) -> list[str]:
    """Save the page and the trace of a failure, and return the commands that replay and open it.

    The page is an HTML view of the run. Without ``failure_files``, nothing is saved.

    Args:
        trace: The chunks of the cluster members' binary trace. It may be empty.
    """
    commands = [invocation.replay_command(result.plan)]
    files = invocation.failure_files
    if files is None:
        return commands
    if trace:
        write_output(files.trace, b"".join(trace))
        commands.append(f"tercet trace play {shlex.quote(os.path.relpath(files.trace))}")
    if invocation.render_page is not None:
        # The page shows the commands so far, which do not include the one that opens the page.
        page = invocation.render_page(files.title, result, error, commands)
        write_output(files.page, page.encode(errors="replace"))
        commands.append(f"python -m webbrowser {files.page.resolve().as_uri()}")
    return commands


def set_up_error_with_report(result: SimulationResult) -> BaseException:
    """Return the error of a failed run of the test's set-up function, with that run's story as a note."""
    error = result.error
    assert error is not None
    events = events_of(result)
    explanation = format_explanation(events, tell_story(events))
    error.add_note("\n".join(["", "The set-up has failed, so the test did not run.", *explanation]))
    return error.with_traceback(trim_traceback(error))


def _require_faults_can_fire(result: SimulationResult) -> None:
    """Raise ``ValueError`` if a fault of a replayed run names an unknown host, or starts after the run's end.

    Such a fault has no effect, so a passing replay would wrongly suggest that the bug is fixed.
    """
    known_hosts = result.names
    for host in () if result.plan.storm is None else result.plan.storm.servers:
        if host not in known_hosts:
            raise ValueError(f"storm: {unknown_name_message('host', host, known_hosts)}")
    for fault in result.plan.schedule:
        if isinstance(fault, Preemption):
            # A preemption starts at a line of code and not at a time, so only its host can be checked.
            host = fault.targets[0]
            if host not in known_hosts:
                raise ValueError(f"preempt: {unknown_name_message('host', host, known_hosts)}")
        else:
            require_valid_schedule([fault], known_hosts, result.seconds)


def _note_unfired_fault(error: BaseException, replayed: SimulationResult) -> None:
    """Add a note to the error of a replay if one of its faults could not fire, as after a typo in the plan.

    The note does not replace the error, because the test may simply have failed before it reached the fault.
    """
    try:
        _require_faults_can_fire(replayed)
    except ValueError as mistake:
        error.add_note(f"Also, {mistake}")


def trim_traceback(error: BaseException) -> TracebackType | None:
    """Return an error's traceback without Tercet's and Trio's frames before the user's first one.

    For an error that faults are expected to cause, such as a timeout, also cut off the frames after the
    user's last one, and hide the cancellation from which it arose.
    """
    user_frames = [entry for entry in _traceback_entries(error) if not _is_internal_frame(entry)]
    if not user_frames:
        return error.__traceback__
    if isinstance(error, _ERRORS_CAUSED_BY_FAULTS):
        # This shortens the traceback in place.
        user_frames[-1].tb_next = None
        # Trio implements a timeout by cancellation, whose traceback would only repeat this one.
        if isinstance(error.__context__, trio.Cancelled):
            error.__suppress_context__ = True
    return user_frames[0]


def _traceback_entries(error: BaseException) -> Iterator[TracebackType]:
    """Yield the entries of an error's traceback, from the outermost to the innermost."""
    entry = error.__traceback__
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _is_internal_frame(trace: TracebackType) -> bool:
    return is_internal(trace.tb_frame.f_globals.get("__name__"))
