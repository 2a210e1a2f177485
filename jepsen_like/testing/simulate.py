"""``simulate``: a decorator that runs an async test in simulated worlds until one fails.

Plain functions come out of it, so that pytest, pytest-trio, pytest-asyncio and anyio's plugin leave each
other alone. What the plugin knows (the option that replays, a folder) it puts into ``Simulation``.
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

__tracebackhide__ = True  # pytest shows the test's own code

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
    """Run an async test in many simulated worlds, and show the simplest one in which it fails.

    The test gets a ``SimulatedWorld`` as its argument ``world``; other arguments are fixtures as ever.
    Hypothesis draws and shrinks, so its settings apply: ``@settings(max_examples=1000)`` above this one. With
    ``@given(...)`` above it the test gets data of yours, too, and each example runs in a few worlds.

    Example::

        @tercet.simulate(members=3, clients=2, seeds=2)
        async def test_one_at_a_time(world):
            async def work():
                async with tercet.connect() as db, db.lock("jobs"):
                    await trio.sleep(0.1)

            await world.run_clients(work)

    Args:
        members: of a cluster, 0 to 9.
        clients: hosts for the test's programs, >= 0; ``world.host`` makes more.
        faults: what may happen by itself: "all", "none", or kinds and families with commas
            (``tercet sim run --faults '?'`` lists them).
        seeds: go through so many seeds, or these, instead of asking Hypothesis; with ``@given``: for each
            example, 2 if nothing is said.
        limit: virtual seconds that one run may take, > 0.
        machines: state machines of one's own that the members have. One that looks at more than its
            arguments and fields is found, too.
    """
    if not 0 <= members <= 9 or clients < 0 or limit <= 0:
        raise ValueError(f"need 0 to 9 members, clients >= 0, limit > 0, got {members}, {clients}, {limit}")
    kinds = faults_for(faults, members)
    setup = Setup(members=members, clients=clients, limit=limit, machines=tuple(machines))

    def decorate(test: AsyncTest) -> Callable[..., None]:
        if not inspect.iscoroutinefunction(test):
            raise TypeError(f"simulate needs an async function, and {test.__qualname__} is none")
        return _wrapped(test, Simulation(setup, kinds, seeds))

    return decorate


class Simulation:
    """How one decorated test is run. The plugin sets ``replay`` and ``command``."""

    def __init__(self, setup: Setup, kinds: tuple[str, ...], seeds: int | Iterable[int] | None) -> None:
        self.setup = setup
        self.kinds = kinds
        self.seeds = range(seeds) if isinstance(seeds, int) else seeds
        self.replay: str | None = None  # the text of a plan: run that one only
        self.folder: Path | None = None  # for the trace of a failure

    def run(self, test: AsyncTest, settings: hypothesis.settings) -> None:
        """Search for a failure and raise it, with all that is known of it as its last note."""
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
        """What shows the failure again: the run, and its trace in the player if there are members."""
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
    """A fault whose host was misspelled hits nobody, and the test passes: that must not look like a cure."""
    there = {LEADER, *ran.hosts}
    for fault in ran.plan.schedule:
        if unknown := [name for name in fault.targets if name not in there]:
            raise ValueError(f"{fault.kind}: {no_such('host', unknown[0], ran.hosts)}")


def _own_part(error: BaseException) -> TracebackType | None:
    """The traceback from the test's own code on; for errors raised on purpose only up to there, too."""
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

    # pytest shows the outermost function: let that be the test
    place = {"co_filename": test.__code__.co_filename, "co_firstlineno": test.__code__.co_firstlineno}
    run.__code__ = run.__code__.replace(**place)  # type: ignore[attr-defined]
    signature = inspect.signature(test)
    if "world" not in signature.parameters:
        raise TypeError(f"{test.__qualname__} needs a parameter named world")
    others = [parameter for name, parameter in signature.parameters.items() if name != "world"]
    run.__signature__ = signature.replace(parameters=others, return_annotation=None)  # type: ignore[attr-defined]
    run.tercet_simulation = simulation  # type: ignore[attr-defined]
    return run


def make_known(test: Any) -> None:
    """Let Hypothesis see a simulated test as one of its own, which the ``@given`` of a user has made already.

    Not earlier: it would take that ``@given`` for a second one.
    """
    if is_hypothesis_test(test):
        own = test._hypothesis_internal_use_settings
        test._hypothesis_internal_use_settings = for_simulations(own)
    else:
        test.is_hypothesis_test = True
        test.hypothesis = SimpleNamespace(inner_test=test)
