"""``simulate``: a decorator that runs an async test in simulated worlds until it fails in one.

The decorated test is a synchronous function, so it does not interact with pytest-trio, pytest-asyncio or
anyio's plugin. The pytest plugin passes the replay option and the trace directory through ``Simulation``.
"""

from __future__ import annotations

import inspect
import os
import re
from collections.abc import Awaitable, Callable, Iterable
from functools import partial, wraps
from pathlib import Path
from types import SimpleNamespace, TracebackType
from typing import Any, TypeAlias

import hypothesis
import trio
from hypothesis import is_hypothesis_test

from tercet.core.errors import TercetError
from tercet.core.statemachine.declare import StateMachine
from tercet.core.suggest import no_such
from tercet.sim.faults.catalog import LEADER

from .failure_report import tell
from .plan import TestPlan, read_plan
from .runs import Setup, SimulationResult, carry_out
from .search import by_hypothesis, by_seeds, faults_for, for_simulations

__tracebackhide__ = True  # pytest shows only the test's frames

__all__ = ["Simulation", "make_known", "simulate"]

_SEEDS_OF_EXAMPLE = range(2)
_ON_PURPOSE = (TercetError, trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError)
_INNER = ("tercet.", "trio.", "outcome.", "contextlib")

AsyncTest: TypeAlias = Callable[..., Awaitable[object]]


def simulate(
    *,
    members: int = 0,
    clients: int = 0,
    faults: str = "all",
    seeds: int | Iterable[int] | None = None,
    limit: float = 600.0,
    machines: Iterable[type[StateMachine]] = (),
) -> Callable[[AsyncTest], Callable[..., None]]:
    """Run an async test in many simulated worlds, and report the simplest one in which it fails.

    The test receives a ``SimulatedWorld`` in its parameter ``world``; its other parameters are ordinary
    fixtures. Hypothesis generates and shrinks the worlds, so its settings apply: put
    ``@settings(max_examples=1000)`` above this decorator. With ``@given(...)`` above it, the test also
    receives generated data, and each example runs in a few worlds.

    Example::

        @tercet.simulate(members=3, clients=2, seeds=2)
        async def test_one_at_a_time(world):
            async def work():
                async with tercet.connect() as db, db.lock("jobs"):
                    await trio.sleep(0.1)

            await world.run_clients(work)

    Args:
        members: The number of cluster members, 0 to 9.
        clients: The number of hosts for the test's programs, >= 0. ``world.host`` creates more.
        faults: The faults to inject: "all", "none", or a comma-separated list of kinds and families. ``tercet
            sim run --faults '?'`` lists them.
        seeds: A number of seeds, or the seeds themselves, to run instead of searching with Hypothesis. With
            ``@given``, these run for each example, and the default is 2.
        limit: The time limit of one run in virtual seconds, > 0.
        machines: The state machine classes that the members run. A state machine that depends on anything but
            its arguments and fields fails the test.

    Returns:
        A decorator that turns the async test into a synchronous one.

    Raises:
        ValueError: An argument is out of range, or ``faults`` names an unknown fault.
    """
    if not 0 <= members <= 9 or clients < 0 or limit <= 0:
        raise ValueError(
            f"expected 0 to 9 members, clients >= 0 and limit > 0, got {members}, {clients} and {limit}"
        )
    kinds = faults_for(faults, members)
    setup = Setup(members=members, clients=clients, limit=limit, machines=tuple(machines))

    def decorate(test: AsyncTest) -> Callable[..., None]:
        if not inspect.iscoroutinefunction(test):
            raise TypeError(f"simulate requires an async function, but {test.__qualname__} is synchronous")
        return _wrapped(test, Simulation(setup, kinds, seeds))

    return decorate


class Simulation:
    """The configuration of one decorated test. The pytest plugin sets ``replay`` and ``folder``."""

    def __init__(self, setup: Setup, kinds: tuple[str, ...], seeds: int | Iterable[int] | None) -> None:
        self.setup = setup
        self.kinds = kinds
        self.seeds = range(seeds) if isinstance(seeds, int) else seeds
        self.replay: str | None = None  # if set, run only this plan
        self.folder: Path | None = None  # where to write the trace of a failure

    def run(self, test: AsyncTest, settings: hypothesis.settings) -> None:
        """Search for a failure and raise its error, with the failure report as the last note."""
        play = partial(carry_out, test, self.setup)
        found = self._find(play, settings)
        if found is None:
            return
        trace: list[bytes] = []
        is_one_of_many = hypothesis.currently_in_test_context() and self.replay is None
        shown = found if is_one_of_many else play(found.plan, trace=trace.append)
        error = shown.error or found.error
        assert error is not None
        error.add_note(tell(shown, self._commands(shown.plan, trace), found))
        raise error.with_traceback(_own_part(error))

    def _commands(self, plan: TestPlan, trace: list[bytes]) -> list[str]:
        """Return the commands that replay the failure and, if there is a trace, open it in the player."""
        test = os.environ.get("PYTEST_CURRENT_TEST", "TEST").rpartition(" ")[0]
        commands = [f"pytest '{test}' --tercet-replay '{plan}'"]
        if trace and self.folder is not None:
            path = self.folder / f"{re.sub(r'[^a-zA-Z0-9]+', '-', test.rpartition('::')[2]).strip('-')}.trace"
            path.write_bytes(b"".join(trace))
            commands.append(f"tercet trace play {os.path.relpath(path)}")
        return commands

    def _find(
        self, play: Callable[[TestPlan], SimulationResult], settings: hypothesis.settings
    ) -> SimulationResult | None:
        if self.replay is not None:
            ran = play(read_plan(self.replay))
            if ran.error is not None:
                return ran
            _refuse_strangers(ran)
            return None
        calm = play(TestPlan())
        if calm.error is not None:
            return calm
        if self.seeds is not None or hypothesis.currently_in_test_context():
            return by_seeds(play, calm, self.kinds, _SEEDS_OF_EXAMPLE if self.seeds is None else self.seeds)
        return by_hypothesis(play, calm, self.kinds, self.setup.members, settings)


def _refuse_strangers(ran: SimulationResult) -> None:
    """Reject a plan with an unknown host. Its fault would do nothing, and the test would appear fixed."""
    there = {LEADER, *ran.hosts}
    for fault in ran.plan.schedule:
        if unknown := [name for name in fault.targets if name not in there]:
            raise ValueError(f"{fault.kind}: {no_such('host', unknown[0], ran.hosts)}")


def _own_part(error: BaseException) -> TracebackType | None:
    """Return the traceback from the test's first frame on. For expected errors, end it at its last frame."""
    frames = []
    trace = error.__traceback__
    while trace is not None:
        frames.append(trace)
        trace = trace.tb_next
    own = [frame for frame in frames if not _is_inner(frame)]
    if not own:
        return error.__traceback__
    if isinstance(error, _ON_PURPOSE):
        own[-1].tb_next = None
        error.__suppress_context__ |= isinstance(error.__context__, trio.Cancelled)
    return own[0]


def _is_inner(trace: TracebackType) -> bool:
    return str(trace.tb_frame.f_globals.get("__name__")).startswith(_INNER)


def _wrapped(test: AsyncTest, simulation: Simulation) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **fixtures: Any) -> None:
        __tracebackhide__ = True
        settings = getattr(run, "_hypothesis_internal_use_settings", None) or hypothesis.settings()

        given = dict(zip((one.name for one in others), args, strict=False)) | fixtures

        async def once(world: object) -> None:
            await test(**given, world=world)

        simulation.run(once, settings)

    # pytest shows the outermost function's source, so point that at the test.
    place = {"co_filename": test.__code__.co_filename, "co_firstlineno": test.__code__.co_firstlineno}
    run.__code__ = run.__code__.replace(**place)  # type: ignore[attr-defined]
    signature = inspect.signature(test)
    if "world" not in signature.parameters:
        raise TypeError(f"{test.__qualname__} must have a parameter named world")
    others = [parameter for name, parameter in signature.parameters.items() if name != "world"]
    run.__signature__ = signature.replace(parameters=others, return_annotation=None)  # type: ignore[attr-defined]
    run.tercet_simulation = simulation  # type: ignore[attr-defined]
    return run


def make_known(test: Any) -> None:
    """Mark a simulated test as a Hypothesis test, or adjust its settings if it already uses ``@given``.

    This must run after decoration; otherwise Hypothesis would reject the user's ``@given`` as a duplicate.
    """
    if is_hypothesis_test(test):
        own = test._hypothesis_internal_use_settings
        test._hypothesis_internal_use_settings = for_simulations(own)
    else:
        test.is_hypothesis_test = True
        test.hypothesis = SimpleNamespace(inner_test=test)
