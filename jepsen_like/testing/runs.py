"""Run a test once in a simulated world and collect the result.

A *plan* is the seed and the fault schedule that determine a run. A *preemption* delays one thread at a line
of code, so that others run first. A run is *rejected* if ``hypothesis.assume`` discards it, which is neither
a pass nor a failure.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from traceback import walk_tb
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from tercet.net.statemachine.base import StateMachine
from tercet.sim.host_os.isolation.watchdog import ProgramHung
from tercet.sim.host_os.preemption import Preemption, Preemptor
from tercet.sim.testbed.nemesis import HostIo
from tercet.sim.testbed.world import SimulatedWorld
from tercet.sim.timeline import NoteEvent, TimelineEvent, fold_repeated_calls

from .hypothesis_calls import is_rejection, observe_calls
from .plan import TestPlan

__tracebackhide__ = True  # pytest shows only the test's frames

__all__ = [
    "NotAwaited",
    "Output",
    "Setup",
    "SimulatedTest",
    "SimulationResult",
    "TimedOut",
    "avoiding_hangs",
    "create_world",
    "raise_if_timeout",
    "run_in_world",
    "run_test",
]

SimulatedTest: TypeAlias = Callable[[SimulatedWorld], Awaitable[object]]

_NEVER_AWAITED = "coroutine .* was never awaited"
_OLD_DATE = "System time is way off"  # urllib3 expects a host's date to make certificates invalid


class Setup(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of a test's world; see ``simulate``."""

    members: int
    clients: int
    limit: float
    machines: tuple[type[StateMachine], ...] = ()
    servers: dict[str, str] = {}  # the kind of each real server, by host
    shared_packages: tuple[str, ...] = ()


class Output(NamedTuple):
    """What a forked run has printed and logged."""

    stdout: str = ""
    stderr: str = ""
    log: str = ""


class SimulationResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one run."""

    plan: TestPlan
    error: BaseException | None
    digest: str
    seconds: float  # the test's duration in virtual time
    hosts: tuple[str, ...]  # the possible targets of faults
    timeline: list[TimelineEvent]
    #: The timeline with the programs' file, lock and SQL calls, or None if they were not recorded.
    timeline_with_calls: list[TimelineEvent] | None = None
    names: tuple[str, ...] = ()  # all that a fault could name, including "leader" and "test"
    shared_hosts: tuple[str, ...] = ()  # those that ran several programs at once
    servers: tuple[str, ...] = ()  # the hosts of real servers
    active_seconds: float = 0.0  # until the test first waited for healing, or ended
    activity: Sequence[HostIo] = ()  # the programs' network and disk operations
    coverage: frozenset[str] = frozenset()
    preemptions: tuple[Preemption, ...] = ()  # those that fired
    has_threads: bool = False  # a thread ran beside another one, or a Trio task, on its host
    has_commands: bool = False
    fired: frozenset[str] = frozenset()  # the kinds of fault that took effect
    trusted: frozenset[str] = frozenset()  # what the run used but could not simulate
    uses_files: bool = False  # a program changed or synced a file
    notes: tuple[str, ...] = ()  # from ``hypothesis.note`` and ``data.draw``
    is_rejected: bool = False  # ``hypothesis.assume`` discarded the run, which is not an error
    has_drawn: bool = False  # the test drew data, so another run of the same plan would differ
    output: Output = Output()  # pytest itself captures that of a run in its own process

    def repeats(self, other: SimulationResult) -> bool:
        """Return whether this run did the same as ``other``."""
        if (self.digest, self.seconds) != (other.digest, other.seconds):
            return False
        return _without_note_threads(self.timeline) == _without_note_threads(other.timeline)


def _without_note_threads(events: list[TimelineEvent]) -> list[TimelineEvent]:
    """Return the events with the thread removed from each note. Only a run that records calls sets it."""
    return [replace(event, thread="") if isinstance(event, NoteEvent) else event for event in events]


class NotAwaited(AssertionError):
    """The test called an async function without awaiting it, so the call had no effect."""


class TimedOut(BaseException):
    """pytest-timeout has ended the test. Hypothesis would take its own error for a failure of the run."""


def raise_if_timeout(error: BaseException, plan: TestPlan) -> None:
    """Raise ``TimedOut`` if the signal handler of pytest-timeout has raised the error during this plan."""
    modules = (frame.f_globals.get("__name__") for frame, _ in walk_tb(error.__traceback__))
    if "pytest_timeout" in modules:
        raise TimedOut(f"{error} The run in progress was --tercet-replay '{plan}'") from None


def _find_unawaited(caught: list[warnings.WarningMessage]) -> NotAwaited | None:
    """Return an error for the first coroutine that was never awaited. Re-emit all other warnings.

    Args:
        caught: The warnings that were intercepted during a run. Without the re-emission, pytest would never
            show the others.
    """
    first_error = None
    for warning in caught:
        text = str(warning.message)
        if not re.match(_NEVER_AWAITED, text):
            warnings.warn_explicit(warning.message, warning.category, warning.filename, warning.lineno)
        elif first_error is None:
            first_error = NotAwaited(f"{text}: add `await` at {warning.filename}:{warning.lineno}")
    return first_error


def run_test(
    test: SimulatedTest,
    setup: Setup,
    plan: TestPlan,
    trace: Callable[[bytes], None] | None = None,
    *,
    records_calls: bool = False,
) -> SimulationResult:
    """Run the test once. For a deterministic test, the result depends only on ``plan``.

    If a preemption makes the run hang, ``avoiding_hangs`` repeats it in a new world.

    ``trace`` receives the trace of all members and does not affect the run. ``records_calls`` fills in
    ``timeline_with_calls``, which is slow.
    """

    def run_in_new_world() -> SimulationResult:
        world = create_world(setup, plan, trace)
        return run_in_world(test, world, setup, plan, records_calls=records_calls)

    return avoiding_hangs(plan, run_in_new_world)


def avoiding_hangs(plan: TestPlan, run: Callable[[], SimulationResult]) -> SimulationResult:
    """Return ``run()``. If it hangs during a preemption, repeat it without preemptions in that line.

    The loop ends, because each repetition excludes at least one more line.

    Args:
        plan: The plan that ``run`` executes.
    """
    while True:
        try:
            return run()
        except ProgramHung as hung:
            # ``preempted_at`` has the lines at which threads were preempted when the run hung.
            # ``unsafe_sites`` is a set for the whole process, which has the lines that the simulator must not
            # choose for a preemption.
            new_sites = hung.preempted_at - Preemptor.unsafe_sites
            if not plan.preempt or not new_sites:  # no preemption explains the hang
                hung.add_note(f"To reproduce: --tercet-replay '{plan}'")
                raise
            # The simulator itself may have caused the hang: a preempted thread may hold a lock in C code, or
            # another thread may wait for it in a busy loop. So exclude these lines, and retry.
            Preemptor.unsafe_sites.update(hung.preempted_at)


def create_world(setup: Setup, plan: TestPlan, trace: Callable[[bytes], None] | None) -> SimulatedWorld:
    """Return the world for one run. ``trace`` receives the binary trace of its members, if it is not None."""
    world = SimulatedWorld(
        plan.seed,
        members=setup.members,
        clients=setup.clients,
        servers=setup.servers,
        shared_packages=setup.shared_packages,
        schedule=plan.schedule,
        pct=plan.pct,
        preempt=plan.preempt,
        limit=setup.limit,
        file_system=plan.file_system,
        machines=setup.machines,
        trace=trace,
    )
    # The search has derived the schedule from another run, so it may name a host that this run does not
    # create. This flag keeps the world from rejecting that.
    world._is_generated = True
    return world


def run_in_world(
    test: SimulatedTest, world: SimulatedWorld, setup: Setup, plan: TestPlan, *, records_calls: bool
) -> SimulationResult:
    """Run the test once. An error of the test is returned in the result, not raised.

    Args:
        world: A new world that ``create_world`` has made from ``setup`` and ``plan``.
        records_calls: Also record the programs' file, lock and SQL calls, which is slow.
    """
    call_log = world._record_calls() if records_calls else None
    error: BaseException | None = None
    with observe_calls() as hypothesis_calls, _recording_warnings() as caught_warnings:
        try:
            world.run(test)
        except (KeyboardInterrupt, SystemExit, ProgramHung):
            raise  # a hang ends the search, because shrinking it would be too slow
        except BaseException as raised:  # pytest.fail raises a BaseException
            # A timeout of pytest ends the search too, and is no failure of this plan.
            raise_if_timeout(raised, plan)
            error = raised
    # ``hypothesis.assume`` raises an exception to discard a run, which is not a failure of the test.
    is_rejected = error is not None and is_rejection(error)
    if is_rejected:
        error = None
    elif not error:
        # A forgotten ``await`` fails a test that would otherwise pass.
        error = _find_unawaited(caught_warnings)
    return replace(
        _observations(world, setup, plan),
        error=error,
        is_rejected=is_rejected,
        timeline_with_calls=None if call_log is None else fold_repeated_calls(call_log.merged()),
        notes=tuple(hypothesis_calls.notes),
        has_drawn=hypothesis_calls.has_drawn,
    )


@contextmanager
def _recording_warnings() -> Iterator[list[warnings.WarningMessage]]:
    """Collect the warnings of the body in the yielded list, instead of showing them."""
    with warnings.catch_warnings(record=True) as caught:
        # A forgotten ``await`` fails the test, so record that warning even if it was shown before.
        warnings.filterwarnings("always", message=_NEVER_AWAITED, category=RuntimeWarning)
        # urllib3 warns if the date is long ago, as that of a simulated host may be.
        warnings.filterwarnings("ignore", message=_OLD_DATE)
        yield caught


def _observations(world: SimulatedWorld, setup: Setup, plan: TestPlan) -> SimulationResult:
    """Return what a world has recorded during its run, as a result without an error."""
    # ``active_seconds`` is the time during which faults could start: until the test called
    # ``wait_until_healed``, or else until its end. ``activity`` lists the programs' I/O operations.
    active_seconds, activity = world._activity()
    return SimulationResult(
        plan=plan,
        error=None,
        digest=world.digest,
        seconds=world.now,
        hosts=(*world.members, *world.hosts),
        timeline=world.timeline,
        names=world._names(),
        shared_hosts=tuple(name for name, host in world.hosts.items() if host.is_shared),
        servers=tuple(setup.servers),
        active_seconds=active_seconds,
        activity=activity,
        coverage=world.coverage,
        preemptions=tuple(world._kernel.preemptor.fired),
        has_threads=world._kernel.preemptor.has_threads,
        has_commands=world._kernel.has_commands,
        fired=world._fired(),
        trusted=world._trusted(),
        # ``activity`` has both network and file operations. Only the latter have a ``site``.
        uses_files=any(io.site is not None for io in activity),
    )
