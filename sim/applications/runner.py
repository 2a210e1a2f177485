"""Make the runs of a test in the children of a fork server, if it has a command, a real server or a set-up.

The user's pytest process and the fork server both have a ``ForkingRunner``. ``ParallelRunner`` adds workers.
"""

from __future__ import annotations

import os
import pickle
import signal
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import islice
from multiprocessing.connection import Connection
from statistics import median_low
from time import monotonic, time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from hypothesis import currently_in_test_context
from hypothesis.strategies import DataObject
from msgspec.structs import replace

from tercet.net.real.cgroup import available_workers

from ..host_os import patches
from ..host_os.isolation.watchdog import RunStopped
from ..host_os.kernel import Kernel
from ..host_os.preemption import Preemptor
from ..search.budget import OtherProcesses, cpu_seconds
from ..search.hypothesis_calls import forget_current_example, target_scores
from ..search.plan import TestPlan
from ..search.runner import SET_UP_PLAN, AsyncTest, PytestSession, Runner
from ..search.runs import (
    EXPECTED_PLANS_MAX,
    Output,
    SimulationResult,
    raise_if_pytest_timeout,
    retry_if_preemption_hangs,
    stopped_run_error,
)
from ..search.variables import Variables, own_modules, variable_checksums
from ..testbed.control import SavedWorld, WorldControl
from ..testbed.world import SimulatedWorld
from .commands.import_cache import ImportCache, WarmUp
from .commands.main import Commands
from .forked_runs.error_transfer import (
    ClassDescription,
    ErrorDescription,
    describe_class,
    describe_error,
    exception_classes,
    rebuild_class,
    rebuild_error,
)
from .forked_runs.fork_server import STATUS_FILE, ForkServer, ForkServerFailed, Response, serve
from .forked_runs.workers import Workers

if TYPE_CHECKING:  # that module imports pytest, which is optional
    from ..search.fixtures import ItemChanges

__tracebackhide__ = True  # pytest shows only the test's frames

#: A forked child that has not ended this many real seconds after it should have stopped is killed.
_KILL_AFTER_SECONDS: Final = 15.0
#: By default, workers start only if a run takes much longer than a fork, and the rest of the search much
#: longer than the start of pytest. These are CPU seconds.
_PARALLEL_RUN_SECONDS_MIN: Final = 0.1
_PARALLEL_SEARCH_SECONDS_MIN: Final = 12.0
_SAMPLE_SECONDS_MIN: Final = (
    0.7  # of the runs on which that estimate is based; the first one includes imports
)
_SAMPLE_RUNS: Final = 16
_TYPICAL_SHRINK_RUNS: Final = 30
_DEFAULT_JOBS_MAX: Final = 8  # a search rarely knows more of its next plans


class _NeedsForkServer(BaseException):
    """Ends a run in the user's process, before a command loads modules that cannot be unloaded."""


class _RunRequest(NamedTuple):
    """One run, for a child of the fork server."""

    plan: TestPlan  # ``SET_UP_PLAN`` runs the set-up instead of the test
    has_trace: bool
    records_calls: bool
    checks_members: bool
    generated_arguments: bytes  # the pickled arguments from ``@given``
    unsafe_sites: set[str]  # see ``Preemptor``
    stop_at: float  # see ``Kernel``; all processes of a machine share that clock
    checks_variables: bool  # without workers, the user's process would make this run
    expected_checksums: dict[str, int] | None = None  # from ``variable_checksums`` in that process


class _WarningDescription(NamedTuple):
    """A warning that a forked run has issued."""

    message: str
    category: ClassDescription
    file: str
    line: int


class _RunOutcome(NamedTuple):
    """The response to a ``_RunRequest``."""

    #: The result without its error. None if the run raised ``error`` instead of returning.
    result: SimulationResult | None
    error: ErrorDescription | None
    trace: bytes
    log: str
    warnings: list[_WarningDescription]
    item_changes: ItemChanges
    changed_variable: str | None  # only with ``checks_variables``
    differing_variable: str | None  # only with ``expected_checksums``

    @property
    def has_test_failed(self) -> bool:
        """Whether the run has finished with an error. An aborted run has no verdict."""
        return self.result is not None and self.error is not None


class _InheritedState(NamedTuple):
    """The state that a child passes to the fork server, from which all later children inherit it."""

    saved_world: SavedWorld | None  # the result of the set-up
    warm_up: WarmUp


class ForkingRunner(Runner):
    """Makes runs in the user's process until the test turns out to need the fork server."""

    _session: ForkingSession

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.fork_server = self._session.fork_server
        #: The warnings of forked runs that were passed on to pytest. Each is passed on only once.
        self._reissued_warnings: set[_WarningDescription] = set()
        #: In the fork server, the exception classes from before the first run.
        self._common_exception_classes: set[type[BaseException]] = set()
        #: In the fork server, what the commands of earlier runs have imported.
        self._import_cache = ImportCache()
        #: The real Unix time before the first run.
        self._created_at = time()

    def prepare(self) -> None:
        """Decide whether the test needs the fork server. In that server, make the requested runs and exit."""
        if self._session.connection is not None:
            self._serve(self._session.connection)
            # The user's process has disconnected, so end this pytest session. ``pytest.exit`` would not do
            # that, because Hypothesis would catch it.
            raise KeyboardInterrupt
        # A test that starts a command needs the server too, but that shows only in a run.
        if self._set_up_function is not None or self._world_config.servers:
            self.fork_server.is_needed = True

    def run_plan(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None = None, *, records_calls: bool = False
    ) -> SimulationResult:
        # A time limit may have killed the fork server, and with it the result of the set-up.
        if (failed_set_up := self.run_set_up()) is not None:
            raise ForkServerFailed("the set-up has failed when it was repeated") from failed_set_up.error
        return super().run_plan(plan, trace, records_calls=records_calls)

    def run_set_up(self) -> SimulationResult | None:
        # With ``@given``, each example gets here, but only the first one runs the set-up.
        if self.fork_server.is_set_up:
            return None
        failure = super().run_set_up()
        self.fork_server.is_set_up = failure is None
        return failure

    def _run(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        if not self.fork_server.is_needed:
            try:
                return super()._run(plan, trace, records_calls)
            except _NeedsForkServer:
                pass  # this run and all later ones happen there
        return retry_if_preemption_hangs(plan, lambda: self._run_forked(plan, trace, records_calls))

    def _run_in_world(
        self, test: AsyncTest, world: SimulatedWorld, plan: TestPlan, records_calls: bool
    ) -> SimulationResult:
        """In the user's process, raise ``_NeedsForkServer`` if the test tries to start a command."""
        if self._session.connection is None:
            WorldControl(world).call_before_commands(self._switch_to_fork_server)
        result = super()._run_in_world(test, world, plan, records_calls)
        # The test or one of its programs may have caught the exception from ``_switch_to_fork_server``.
        if self.fork_server.is_needed:
            raise _NeedsForkServer
        return result

    def _switch_to_fork_server(self) -> None:
        self.fork_server.is_needed = True
        raise _NeedsForkServer

    # -- forked runs, in the user's process -------------------------------------------------------

    def _run_forked(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        """Let a child of the fork server make a run, and reproduce its output, warnings and error here."""
        # The child has its own fixtures, which may need the same resources as those of this process.
        self._session.fixtures.discard()
        request = self._request_for(plan)._replace(has_trace=trace is not None, records_calls=records_calls)
        response = self._await_response(plan, partial(self.fork_server.request, request))
        return self._unpack_response(response, plan, trace)

    def _request_for(self, plan: TestPlan) -> _RunRequest:
        return _RunRequest(
            plan=plan,
            has_trace=False,
            records_calls=False,
            checks_members=self.checks_members,
            generated_arguments=self._pickle_generated_arguments(),
            # These are the lines at which a preemption has hung an earlier run. The child must avoid them.
            unsafe_sites=Preemptor.unsafe_sites,
            stop_at=self._stop_time_of_next_run(),
            checks_variables=not self.fork_server.is_needed,
        )

    def _await_response(self, plan: TestPlan, wait: Callable[[Callable[[str], None]], Response]) -> Response:
        """Call ``wait`` with a function that shows the run's status, and enforces its time limit."""
        stop_at = self._stop_time_of_next_run()
        started_at = monotonic()

        def on_wait(status: str) -> None:
            self.progress.refresh(status)
            # The child cannot stop itself while it is in a fixture, or in C code that holds the GIL.
            if monotonic() > stop_at + _KILL_AFTER_SECONDS:
                raise stopped_run_error(plan, monotonic() - started_at, status)

        try:
            return wait(on_wait)
        except BaseException as interruption:
            # If pytest-timeout has interrupted the wait, say which plan was running.
            raise_if_pytest_timeout(interruption, plan)
            raise

    def _unpack_response(
        self, response: Response, plan: TestPlan, trace: Callable[[bytes], None] | None
    ) -> SimulationResult:
        """Return the result of a forked run, and pass on its output, warnings and trace.

        Raises:
            ForkServerFailed: The child has died.
            BaseException: A copy of the error that has aborted the run, such as a hang.
        """
        # An empty response means that the child has died. Its output is the only clue to the reason.
        if not response.pickled_value:
            self._session.fixtures.add_output(Output(response.stdout, response.stderr))
            raise _child_died_error(response, plan)
        outcome: _RunOutcome = pickle.loads(response.pickled_value)
        return self._unpack_outcome(outcome, response, trace)

    def _unpack_outcome(
        self, outcome: _RunOutcome, response: Response, trace: Callable[[bytes], None] | None
    ) -> SimulationResult:
        """Continue ``_unpack_response`` with the response's value."""
        output = Output(response.stdout, response.stderr, outcome.log)
        # An aborted run ends the search, so no report will print its output later.
        is_aborted = outcome.result is None
        if self._session.shows_all_output or is_aborted:
            self._session.fixtures.add_output(output)
        self._reissue_warnings(outcome.warnings)
        self._session.fixtures.apply_item_changes(outcome.item_changes)
        if trace is not None and outcome.trace:
            trace(outcome.trace)
        error = None if outcome.error is None else rebuild_error(outcome.error)
        if outcome.result is None:
            assert error is not None
            raise error
        # The child has no Hypothesis example, so repeat its calls of ``target`` for the one in this process.
        target_scores(outcome.result.scores)
        # The error and the output have traveled separately from the result.
        return replace(outcome.result, error=error, output=output)

    def _reissue_warnings(self, issued: list[_WarningDescription]) -> None:
        """Issue the warnings of a forked run in this process, each only once for the whole test."""
        for warning in issued:
            if warning not in self._reissued_warnings:
                self._reissued_warnings.add(warning)
                category = rebuild_class(warning.category)
                warnings.warn_explicit(warning.message, category, warning.file, warning.line)

    def _pickle_generated_arguments(self) -> bytes:
        """Pickle the arguments from ``@given`` for the fork server, or raise ``TypeError``."""
        values = {name: self._arguments[name] for name in self._generated_names}
        reason = "a test with commands, servers or a set-up runs in another process"
        # ``st.data()`` draws from Hypothesis during the run, but Hypothesis stays in this process.
        if any(isinstance(value, DataObject) for value in values.values()):
            raise TypeError(f"{reason}, where data.draw cannot work; pass the strategies to @given instead")
        try:
            return pickle.dumps(values)
        except (pickle.PicklingError, TypeError, AttributeError) as error:
            raise TypeError(f"{reason}, so its arguments from @given must be picklable: {error}") from None

    # -- forked runs, in the fork server ----------------------------------------------------------

    def _serve(self, connection: Connection) -> None:
        """Act as the fork server: fork a child for each run that the user's process requests, until EOF."""
        assert self._session.directory is not None
        write = partial(os.pwrite, os.open(self._session.directory.with_name(STATUS_FILE), os.O_WRONLY))
        self._show_status = lambda status: write(f"{status}\n".encode(errors="replace"), 0)
        self._session.fixtures.discard()  # each child sets up its own
        # Errors are sent to the user's process, which lacks the classes that a run defines or imports. So
        # record the exception classes that exist before any run. That process probably has those too.
        self._common_exception_classes = exception_classes()
        # Let the commands of all runs share one cache of imported modules.
        Commands.lasting_cache = self._import_cache
        # The simulator searches all loaded modules for functions to replace, such as ``time.time``. Do that
        # once here, or each child would repeat it.
        patches.prepare()
        own_modules()  # likewise
        serve(connection, self._run_in_child, self._adopt_child_state)

    def _run_in_child(self, request: _RunRequest) -> tuple[_RunOutcome, _InheritedState]:
        """Make a run in a child of the fork server.

        Return the outcome for the user's process, and the state that the server keeps for later children.
        """
        # This process exits after one run, so the simulator may skip its cleanup.
        Kernel.is_single_run_process = True
        # With ``@given``, the server has forked inside a Hypothesis example, which is unrelated to this run.
        forget_current_example()
        # The request lists the lines at which preempting a thread has hung an earlier run. Avoid them.
        Preemptor.unsafe_sites.update(request.unsafe_sites)
        self.stop_at = request.stop_at
        self.checks_members = request.checks_members
        outcome = self._run_for_request(request)
        # Later children start from the world that the set-up has left, and reuse this run's new imports.
        saved_world = self._saved_world if request.plan == SET_UP_PLAN else None
        return outcome, _InheritedState(saved_world, warm_up=self._import_cache.added)

    def _run_for_request(self, request: _RunRequest) -> _RunOutcome:
        """Make the requested run, and return its result, error, trace, log and warnings in picklable form."""
        fixtures = self._session.fixtures
        fixtures.take_log()  # drop that of the fork server
        trace_chunks: list[bytes] = []
        trace = trace_chunks.append if request.has_trace else None

        def run(arguments: dict[str, Any]) -> SimulationResult:
            if (
                self._set_up_function is not None
                and request.plan != SET_UP_PLAN
                and self._saved_world is None
            ):
                raise ForkServerFailed("the set-up has failed in a worker")
            generated = pickle.loads(request.generated_arguments)
            return self._run_test_or_set_up(arguments | generated, request.plan, trace, request.records_calls)

        variables = None
        if request.checks_variables:
            variables = Variables([*self._arguments.values(), *fixtures.lasting_values()])
        result = None
        with warnings.catch_warnings(record=True) as caught:
            try:
                with fixtures.rejecting_lost_checks():
                    finished_run = self._run_with_fixtures(run, request.plan)
                if finished_run.error is None:
                    fixtures.report_unraisable_errors()
                error = finished_run.error
                result = replace(finished_run, error=None)  # pickle cannot transfer the error
            except BaseException as raised:
                # A failing test returns a result, so this error has aborted the run, as a hang does. It is
                # sent without a result, and the user's process raises it.
                error = raised
        return _RunOutcome(
            result=result,
            error=None if error is None else self._describe_error(error),
            trace=b"".join(trace_chunks),
            log=fixtures.take_log(),
            warnings=[self._describe_warning(warning) for warning in caught],
            item_changes=fixtures.item_changes(),
            changed_variable=None if variables is None else variables.find_change(),
            differing_variable=self._find_differing_variable(request.expected_checksums),
        )

    def _find_differing_variable(self, expected: dict[str, int] | None) -> str | None:
        if expected is None:
            return None
        actual = variable_checksums(self._session.fixtures.parameters())
        # The user's process has also imported the modules of other tests.
        return next((name for name in actual if name in expected and actual[name] != expected[name]), None)

    def _describe_error(self, error: BaseException) -> ErrorDescription:
        return describe_error(error, self._common_exception_classes, shows_locals=self._session.shows_locals)

    def _describe_warning(self, warning: warnings.WarningMessage) -> _WarningDescription:
        category = describe_class(warning.category, self._common_exception_classes)
        return _WarningDescription(str(warning.message), category, warning.filename, warning.lineno)

    def _adopt_child_state(self, inherited: _InheritedState) -> None:
        """In the fork server, take over the set-up result and the imports of a child that has made a run.

        Later children inherit both through ``fork``, and need not repeat that work.
        """
        if inherited.saved_world is not None:
            self._saved_world = inherited.saved_world
        self._import_cache.preload(inherited.warm_up, first_run_at=self._created_at)
        if inherited.warm_up.shared_modules:
            # ``preload`` has imported new modules. Find the functions in them that runs must replace.
            patches.prepare()


def _child_died_error(response: Response, plan: TestPlan) -> ForkServerFailed:
    """Return the error for a forked child that has exited without a response."""
    if response.exit_code < 0:
        how = f"was ended by signal {-response.exit_code} ({signal.strsignal(-response.exit_code)})"
    else:
        how = f"exited with status {response.exit_code}"
    error = ForkServerFailed(f"the process of a run {how} before it had a result; see its captured output")
    error.add_note(f"To reproduce: --tercet-replay '{plan}'")
    return error


class _NeedsOneCore(Exception):
    """The runs of workers cannot replace those of the search. The message gives the reason."""


class Nondeterministic(AssertionError):
    """A plan has failed in a worker, but has passed without workers. The worker's error is the cause."""


class ParallelRunner(ForkingRunner):
    """Lets workers make the runs of a long search.

    Only a passing run of a worker counts. Any other is repeated as if there were no workers, so that errors
    keep their types and frames, and the test's variables get their changes. If a failure does not repeat, the
    search ends with ``Nondeterministic``.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._expected_plans: Iterable[TestPlan] | None = None
        self._recent_run_seconds: deque[float] = deque(maxlen=_SAMPLE_RUNS)
        #: The first run, until a worker has repeated it.
        self._unconfirmed_baseline: SimulationResult | None = None
        # The search of one example is short, and the runs of a real server vary with the machine's load.
        if currently_in_test_context() or self._world_config.servers:
            self._session.jobs = 1

    def expect(self, plans: Iterable[TestPlan]) -> None:
        self._expected_plans = plans

    def failures_of_workers(self) -> list[TestPlan]:
        responses = {} if self._session.workers is None else self._session.workers.responses
        values = {plan: response.pickled_value for plan, response in responses.items()}
        return [plan for plan, value in values.items() if value and pickle.loads(value).error is not None]

    def _run(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        """Make a run, with the workers if the search has announced what follows it."""
        expected_plans = self._expected_plans
        self._expected_plans = None
        try:
            if expected_plans is not None and (workers := self._workers_if_useful()):
                return self._run_with_workers(workers, plan, list(islice(expected_plans, EXPECTED_PLANS_MAX)))
        except _NeedsOneCore as reason:
            self._stop_workers(str(reason))
        started_at = cpu_seconds()
        result = super()._run(plan, trace, records_calls)
        if plan != SET_UP_PLAN:
            if not self._recent_run_seconds and not self.fork_server.is_needed:
                self._unconfirmed_baseline = result
            self._recent_run_seconds.append(cpu_seconds() - started_at)
        return result

    def _request_for(self, plan: TestPlan) -> _RunRequest:
        request = super()._request_for(plan)
        if self._unconfirmed_baseline is None or plan != self._unconfirmed_baseline.plan:
            return request
        # An earlier test may have changed a setting that matters only under faults, such as a retry limit.
        return request._replace(expected_checksums=variable_checksums(self._session.fixtures.parameters()))

    def _workers_if_useful(self) -> Workers | None:
        """Return the workers, or None for a serial search. Choose their number once it proves to be long."""
        session = self._session
        if session.jobs is None and self._is_search_long():
            session.jobs = min(available_workers(), _DEFAULT_JOBS_MAX)
            if session.jobs > 1 and (name := session.fixtures.find_possibly_shared()):
                raise _NeedsOneCore(f"the fixture {name} may use a real resource; if not, pass --tercet-jobs")
        if session.workers is None and session.jobs is not None and session.jobs > 1:
            servers = [session.create_server() for _ in range(session.jobs)]
            set_up_plan = None if self._set_up_function is None else SET_UP_PLAN
            session.workers = Workers(servers, self._request_for, set_up_plan)
        return session.workers

    def _is_search_long(self) -> bool:
        if sum(self._recent_run_seconds) < _SAMPLE_SECONDS_MIN:
            return False
        seconds = median_low(self._recent_run_seconds)
        is_shrinking = self.progress.phase == "shrinking"
        runs_left = _TYPICAL_SHRINK_RUNS if is_shrinking else self.progress.outlook().runs_left
        return seconds >= _PARALLEL_RUN_SECONDS_MIN and seconds * runs_left >= _PARALLEL_SEARCH_SECONDS_MIN

    def _stop_workers(self, reason: str) -> None:
        self.progress.print(f"The search continues on one core: {reason}")
        self._session.stop_workers()

    def _run_with_workers(
        self, workers: Workers, plan: TestPlan, later_plans: list[TestPlan]
    ) -> SimulationResult:
        """Return the run of ``plan``, while the workers start ``later_plans``."""
        if self.progress.phase == "shrinking" and not workers.has_started(plan):
            # Many variants fail, and would then run twice.
            with _requiring_live_workers():
                workers.start(later_plans[: len(workers.servers) - 1])
            return super()._run(plan, trace=None, records_calls=False)
        if (baseline := self._unconfirmed_baseline) is not None:
            # A worker may have another hash seed, and lacks the effects of earlier tests.
            outcome, response = self._await_worker(workers, baseline.plan, [plan, *later_plans])
            if outcome.differing_variable is None:
                self._raise_failure_of_worker(workers, outcome, response)
            if outcome.error is not None or outcome.result is None or not outcome.result.repeats(baseline):
                raise _NeedsOneCore("the first run differs in another process; try PYTHONHASHSEED=0")
            if outcome.differing_variable is not None:
                raise _NeedsOneCore(f"{outcome.differing_variable} has another value in a new process")
            self._unconfirmed_baseline = None
        outcome, response = self._await_worker(workers, plan, later_plans)
        if outcome.error is None:
            OtherProcesses.cpu_seconds += response.cpu_seconds
            result = self._unpack_outcome(outcome, response, trace=None)
        else:
            error = rebuild_error(outcome.error)
            if isinstance(error, RunStopped):  # no time is left to repeat it
                raise error
            result = super()._run(plan, trace=None, records_calls=False)
            if result.error is None:
                self._raise_failure_of_worker(workers, outcome, response)
                self._stop_workers(f"only a worker has raised {error!r} with --tercet-replay '{plan}'")
            elif outcome.changed_variable is not None:
                self._stop_workers(f"a run changes {outcome.changed_variable}")
        del workers.responses[plan]
        return result

    def _raise_failure_of_worker(self, workers: Workers, outcome: _RunOutcome, response: Response) -> None:
        """Raise ``Nondeterministic`` if the test has failed in a worker's run of a plan that passes here."""
        # During shrinking, the test fails anyway, with an error that the user can replay.
        if not outcome.has_test_failed or self.progress.phase == "shrinking":
            return
        failure = self._unpack_outcome(outcome, response, trace=None)
        self.show_output(failure)
        raise Nondeterministic(
            f"the test is nondeterministic: a run has failed with {failure.error!r} in a worker, but the same"
            " plan passes without workers.\nIt may depend on the order of a set, on an earlier test, or on"
            " something outside the simulation.\nThe worker's run:"
            f" --tercet-replay '{failure.plan}' --tercet-hash-seed {workers.servers[0].hash_seed}"
        ) from failure.error

    def _await_worker(
        self, workers: Workers, plan: TestPlan, later_plans: list[TestPlan]
    ) -> tuple[_RunOutcome, Response]:
        with _requiring_live_workers():
            response = self._await_response(plan, partial(workers.run, plan, later_plans))
        if not response.pickled_value:
            raise _NeedsOneCore("a worker has died during a run")
        outcome: _RunOutcome = pickle.loads(response.pickled_value)
        if outcome.changed_variable is not None and not outcome.has_test_failed:
            raise _NeedsOneCore(f"a run changes {outcome.changed_variable}")
        return outcome, response


@contextmanager
def _requiring_live_workers() -> Iterator[None]:
    try:
        yield
    except (ForkServerFailed, OSError):
        raise _NeedsOneCore("a worker has exited, or could not start") from None


class ForkingSession(PytestSession):
    """A session with a fork server, which the first forked run starts."""

    runner_class = ParallelRunner

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.create_server = partial(ForkServer, self.command, self.working_directory, dict(os.environ))
        self.fork_server = self.create_server()
        self.workers: Workers | None = None

    @property
    def hash_seed_of_forks(self) -> int | None:
        return self.fork_server.hash_seed if self.fork_server.is_needed else None

    def stop_workers(self) -> None:
        """Make all further runs one at a time."""
        self.jobs = 1
        if self.workers is not None:
            self.workers.close()
            self.workers = None

    def close(self) -> None:
        self.stop_workers()
        self.fork_server.close()


EXTENSION: Final = ForkingSession
