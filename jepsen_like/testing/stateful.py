"""A Hypothesis ``RuleBasedStateMachine`` whose rules act on a simulated cluster.

Rules are synchronous, but a simulation is one ``trio.run``. It therefore runs in a second thread, and the two
threads take turns: between rules, the simulation blocks its event loop, so virtual time does not pass and a
sequence of rules determines the run.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from queue import SimpleQueue
from typing import Any, ClassVar, Final, TypeVar

import outcome
import trio
from hypothesis import assume
from hypothesis import strategies as st
from hypothesis.errors import HypothesisException, StopTest
from hypothesis.stateful import RuleBasedStateMachine, rule

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import NOT_SUPPORTED_FOR_LEARNER
from tercet.net.client.connect import connect
from tercet.net.common.exception_groups import only_leaf
from tercet.net.statemachine.base import StateMachine
from tercet.sim.cluster import Cluster, member_names
from tercet.sim.common.violation import NothingToCheck
from tercet.sim.engine.escape_guard import harness
from tercet.sim.faults.catalog import KINDS, Environment, Fault, generate_fault, parse_kinds
from tercet.sim.host_os.isolation.loop_thread import context_for_thread
from tercet.sim.search.failure_report import error_headline, format_explanation, with_test_end
from tercet.sim.search.hypothesis_calls import target_coverage
from tercet.sim.search.placement import DrawnRandom, weighted_kinds
from tercet.sim.search.progress_line import STANDARD_ERROR, ProgressLine
from tercet.sim.story.selection import tell_story
from tercet.sim.testbed.world import SimulatedWorld

from .history import History

__tracebackhide__ = True  # pytest shows only the test's frames

T = TypeVar("T")

_KEYS: Final = ("k/0", "k/1")
_REQUEST_WAIT_SECONDS: Final = 0.1  # a slower request continues in the background
_FINAL_READ_TIMEOUT_SECONDS: Final = 30.0
_LIMIT_SECONDS: Final = 86_400  # of virtual time

_keys = st.sampled_from(_KEYS)
_members = st.runner().flatmap(lambda machine: st.sampled_from(member_names(machine.members)))


@st.composite
def _faults(draw: st.DrawFn) -> Fault:
    """Generate a fault of the current machine's kinds that starts now."""
    machine = draw(st.runner())
    kinds = parse_kinds(machine.faults, Environment.SIMULATOR | Environment.MEMBERS)
    possible = [name for name in kinds if machine.members > 1 or KINDS[name].targets != "pair"]
    assume(possible)
    rng = DrawnRandom(lambda low, high: draw(st.integers(low, high)))
    kind = rng.choice(weighted_kinds(possible))
    return generate_fault(rng, kind, member_names(machine.members), total_ms=0, open_ended=True)


def _is_async_rule(method: object) -> bool:
    """Return whether this is an async function that Hypothesis has marked as a rule or an invariant."""
    is_marked = any(name.startswith("hypothesis_stateful") for name in getattr(method, "__dict__", ()))
    return is_marked and callable(method) and inspect.iscoroutinefunction(inspect.unwrap(method))


def _require_synchronous_rules(machine_class: type) -> None:
    """Raise ``TypeError`` for an async rule. Hypothesis would not await it, so it would always pass."""
    async_rules = inspect.getmembers(machine_class, _is_async_rule)
    if async_rules:
        name, _ = async_rules[0]
        raise TypeError(
            f"{name} is async, so Hypothesis would never run its body: make it a plain method that calls "
            "self.run(async_function)"
        )


class _EarlyFailures:
    """Prints a failure as soon as it is found. Hypothesis reports it only after minutes of shrinking."""

    def __init__(self, progress: ProgressLine) -> None:
        self._progress = progress
        #: The latest report for each machine and type of error.
        self._reports: dict[tuple[type, type], str] = {}

    def add(self, machine: type, error: BaseException, story: str) -> None:
        """Remember the error that has ended an example, and print it if it is the first of its type."""
        error = only_leaf(error)
        is_skip = type(error).__name__ in ("Skipped", "SkipTest")
        if is_skip or isinstance(error, KeyboardInterrupt | StopTest | HypothesisException):
            return
        headline = error_headline(error)
        if (machine, type(error)) not in self._reports:
            self._progress.print(f"{machine.__name__} found a failure: {headline}")
        self._reports[machine, type(error)] = f"{headline}\n{story}"

    def report_interruption(self) -> None:
        for (machine, _), report in self._reports.items():
            self._progress.print(f"{machine.__name__} was interrupted after a failure: {report}")


#: The last one receives the failures. The first one serves tests that pytest does not run.
_early_failures: Final = [_EarlyFailures(ProgressLine(STANDARD_ERROR, ""))]


@contextmanager
def reporting_failures_to(progress: ProgressLine) -> Iterator[None]:
    """Print the failures of the machines in the body there, and again with their stories after Ctrl-C."""
    _early_failures.append(_EarlyFailures(progress))
    try:
        yield
    except KeyboardInterrupt:
        _early_failures[-1].report_interruption()
        raise
    finally:
        _early_failures.pop()


class ClusterMachine(RuleBasedStateMachine):
    """A stateful test of a simulated cluster. Subclass it to add rules and invariants.

    The built-in rules read and write the keys ``k/0`` and ``k/1``, inject faults and let time pass.
    ``teardown`` waits for the faults to end, reads the keys from every voter, and checks the history for
    linearizability. Your rules call ``run`` to execute async code in the simulation. A rule that is itself
    async raises ``TypeError``.

    Virtual time passes only inside ``run``. Shrinking can take minutes, so the machine prints an error as
    soon as it finds it.

    Attributes:
        members: The number of members, 1 to 9. Set this and the next three in the subclass.
        faults: The faults to inject, as in ``tercet.simulate``.
        machines: The state machine classes that the members run.
        seed: Determines latencies, timeouts and task order.
        world: The simulated world. Use it only in functions that ``run`` executes.
    """

    members: ClassVar[int] = 3
    faults: ClassVar[str] = "all"
    machines: ClassVar[tuple[type[StateMachine], ...]] = ()
    seed: ClassVar[int] = 0

    def __init__(self) -> None:
        """Prepare the simulation of one example. It starts with the first call of ``run``."""
        super().__init__()
        _require_synchronous_rules(type(self))
        self.world = SimulatedWorld(
            self.seed, members=self.members, machines=self.machines, limit=_LIMIT_SECONDS
        )
        #: The calls of the built-in rules, which ``teardown`` checks.
        self._history = History()
        #: Supplies a unique value for each write.
        self._unique_values = count(1)
        #: The functions for the simulation's thread to run. None stops it.
        self._functions_to_run: SimpleQueue[Callable[[], Awaitable[object]] | None] = SimpleQueue()
        #: The outcome of each function, and at last that of the simulation itself.
        self._outcomes: SimpleQueue[outcome.Outcome[Any]] = SimpleQueue()
        #: Runs the simulation. The first call of ``run`` starts it.
        self._thread = threading.Thread(target=self._simulate, name="simulation", daemon=True)
        #: The simulation has returned or failed.
        self._has_ended = False
        #: A context manager that makes Hypothesis's current example available in that thread.
        self._example_context = context_for_thread()
        #: Runs the requests that outlast their rules. ``_serve`` sets it.
        self._nursery: trio.Nursery

    def run(self, function: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run ``await function(*args)`` in the simulation, and return its result or raise its error.

        It runs on a host that no fault affects, where ``tercet.connect()`` reaches the cluster. Virtual time
        passes only during this call.

        Raises:
            Exception: A member or a background program failed, which ends the simulation.
            RuntimeError: The simulation has ended.
        """
        if self._has_ended:
            raise RuntimeError("the simulation has ended")
        has_started = self._thread.ident is not None
        if not has_started:
            self._thread.start()
        # Hand the function to the simulation's thread, and block until it responds. ``unwrap`` returns the
        # function's result or raises its error.
        self._functions_to_run.put(partial(function, *args))
        result: T = self._outcomes.get().unwrap()
        return result

    def _simulate(self) -> None:
        """In the simulation's thread, run the world to its end, and put its outcome in the queue."""
        with self._example_context():
            result = outcome.capture(self.world.run, self._serve)
        self._has_ended = True
        self._outcomes.put(result)

    def _next_function(self) -> Callable[[], Awaitable[object]] | None:
        """Block until a rule calls ``run``, and return its function. Return None when it is time to stop."""
        with harness():  # blocks the event loop on purpose, so the watchdog must not count it
            return self._functions_to_run.get()

    async def _serve(self, _: SimulatedWorld) -> None:
        """As the world's main task, run each function from ``run`` and send back its result or error."""
        async with trio.open_nursery() as self._nursery:
            while True:
                # This blocks the whole event loop, so that no virtual time passes between rules.
                function = self._next_function()
                if function is None:
                    break
                result: outcome.Outcome[object]
                try:
                    result = outcome.Value(await function())
                except BaseException as error:  # pytest.fail raises a BaseException
                    result = outcome.Error(error)
                # If a member or a background program has failed, this task has been cancelled. Then send
                # nothing here, so that the rule receives the simulation's error instead.
                await trio.lowlevel.checkpoint_if_cancelled()
                self._outcomes.put(result)
            # Abandon the requests that still run in the background.
            self._nursery.cancel_scope.cancel()

    @rule(key=_keys, member=_members)
    def kv_get(self, key: str, member: str) -> None:
        """Read a key through a member."""
        self.run(self._start_request, member, "get", key)

    @rule(key=_keys, member=_members)
    def kv_put(self, key: str, member: str) -> None:
        """Write a unique value through a member."""
        self.run(self._start_request, member, "put", key, str(next(self._unique_values)))

    @rule(fault=_faults())
    def inject_fault(self, fault: Fault) -> None:
        """Start a fault, which ends after its duration."""
        self.run(self._inject, fault)

    @rule(milliseconds=st.sampled_from((10, 300, 1000, 3000)))
    def advance_time(self, milliseconds: int) -> None:
        """Let virtual time pass."""
        self.run(trio.sleep, milliseconds / 1000)

    async def _start_request(self, member: str, method: str, *args: str) -> None:
        """Start a recorded call of a client method through a member, and wait briefly for it to finish.

        A request that takes longer, for example during a partition, continues in the background, and so
        overlaps with later rules.
        """
        done = trio.Event()

        async def request() -> None:
            # Faults may make the request fail, which is no bug. The history has recorded its outcome.
            with suppress(TercetError):
                async with connect(Cluster.client_url(member)) as db:
                    await self._history.record(getattr(db, method), *args)
            done.set()

        self._nursery.start_soon(request)
        with trio.move_on_after(_REQUEST_WAIT_SECONDS):
            await done.wait()

    async def _inject(self, fault: Fault) -> None:
        self.world.play((fault,))
        await trio.sleep(0.001)  # lets the fault start before the next rule

    async def _read_everywhere(self) -> None:
        """Wait for all faults to end, and then record a read of every key from every voter."""
        await self.world.wait_until_healed()
        for member in self.world.members:
            async with connect(Cluster.client_url(member), timeout=_FINAL_READ_TIMEOUT_SECONDS) as db:
                try:
                    for key in _KEYS:
                        await self._history.record(db.get, key)
                except TercetError as error:
                    if error != NOT_SUPPORTED_FOR_LEARNER:  # a rule may have added a learner for good
                        raise

    def teardown(self) -> None:
        """Run the final checks and stop the simulation. An override must call this last."""
        # Hypothesis calls this in a ``finally`` block, so the exception in flight, if there is one, comes
        # from a rule that has failed. The final checks are then skipped, because they could hide it.
        rule_error = sys.exception()
        error_to_report = rule_error
        try:
            if rule_error is None:
                self._stop_and_check()
            else:
                self._stop()
        except Exception as teardown_error:
            error_to_report = teardown_error
            raise
        finally:
            # Whichever error Hypothesis will report, attach the story of the run to it.
            if error_to_report is not None:
                events = with_test_end(self.world.timeline, self.world.now, error_to_report)
                story = "\n".join(format_explanation(events, tell_story(events)))
                _early_failures[-1].add(type(self), error_to_report, story)
                error_to_report.add_note(story)

    def _stop_and_check(self) -> None:
        """Make the final reads, stop the simulation, and check that the recorded calls are linearizable."""
        try:
            self.run(self._read_everywhere)
        finally:
            self._stop()  # the simulation's thread must end even if the final reads have failed
        with suppress(NothingToCheck):  # an example need not use the built-in rule that writes
            self._history.check("kv")
        # Steer Hypothesis toward sequences of rules that reach more of the members' code.
        target_coverage(self.world.coverage)

    def _stop(self) -> None:
        """Stop the simulation if it has started, and raise its error if it has failed."""
        has_started = self._thread.ident is not None
        if has_started:
            self._functions_to_run.put(None)  # asks the thread to stop
            self._thread.join()
            # The queue has the outcome of the simulation, unless ``run`` has already taken it. ``unwrap``
            # raises if it is an error.
            while not self._outcomes.empty():
                self._outcomes.get().unwrap()
