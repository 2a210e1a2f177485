"""Make the runs of one test, in this process or in the children of its ``fork_server``.

Runs happen in the user's pytest process, unless the test has one of these:

- A command, whose copies of modules cannot be unloaded.
- A real server, such as PostgreSQL.
- A *set-up*: a function that runs once, and whose files and server data each run starts from.

Under pytest, such a test gets a fork server. It and the user's process both have a ``Runner``. In the methods
that make runs, ``trace`` receives the binary trace of the cluster's members, and ``records_calls`` adds the
programs' file, lock and SQL calls to the result.
"""

from __future__ import annotations

import inspect
import os
import pickle
import signal
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from time import monotonic, time
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from hypothesis.strategies import DataObject
from msgspec.structs import replace

from ..applications.commands.import_cache import ImportCache, WarmUp
from ..applications.commands.main import Commands
from ..applications.forked_runs.error_transfer import (
    ClassDescription,
    ErrorDescription,
    describe_class,
    describe_error,
    exception_classes,
    rebuild_class,
    rebuild_error,
)
from ..applications.forked_runs.fork_server import STATUS_FILE, ForkServer, ForkServerFailed, Response, serve
from ..host_os import patches
from ..host_os.kernel import Kernel
from ..host_os.preemption import Preemptor
from ..testbed.world import SavedWorld, SimulatedWorld, WorldControl
from .hypothesis_calls import forget_current_example, target_scores
from .plan import TestPlan
from .progress_line import ProgressLine
from .runs import (
    Output,
    SimulationResult,
    WorldConfig,
    create_world,
    describe_progress,
    raise_if_pytest_timeout,
    retry_if_preemption_hangs,
    run_in_world,
    stopped_run_error,
)

if TYPE_CHECKING:  # that module imports pytest, which is optional
    from .fixtures import Fixtures, ItemChanges

__tracebackhide__ = True  # pytest shows only the test's frames

AsyncTest: TypeAlias = Callable[..., Awaitable[object]]

#: This plan runs the set-up instead of the test. No run of a search has its seed. With an equal seed, a run
#: would generate the set-up's UUIDs again.
_SET_UP_PLAN: Final = TestPlan(2**32)
#: The real seconds after which a run is stopped, unless the search has a limit of its own.
_RUN_SECONDS_MAX: Final = 600.0
#: A forked child that has not ended this many real seconds after it should have stopped is killed.
_KILL_AFTER_SECONDS: Final = 15.0


class PytestSession(NamedTuple):
    """What pytest provides for the runs of one test."""

    fixtures: Fixtures
    fork_server: ForkServer
    progress: ProgressLine
    shows_all_output: bool  # pytest prints output immediately, or replays one plan
    shows_locals: bool  # ``--showlocals``
    #: In the fork server, its connection. None in the user's process.
    connection: Connection | None = None
    #: In the fork server, a real directory that lasts as long as the server.
    directory: Path | None = None


class _NeedsForkServer(BaseException):
    """Ends a run in the user's process, before a command loads modules that cannot be unloaded."""


class _RunRequest(NamedTuple):
    """One run, for a child of the fork server."""

    plan: TestPlan  # ``_SET_UP_PLAN`` runs the set-up instead of the test
    has_trace: bool
    records_calls: bool
    generated_arguments: bytes  # the pickled arguments from ``@given``
    unsafe_sites: set[str]  # see ``Preemptor``
    stop_at: float  # see ``Kernel``; all processes of a machine share that clock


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


class _InheritedState(NamedTuple):
    """The state that a child passes to the fork server, from which all later children inherit it."""

    saved_world: SavedWorld | None  # the result of the set-up
    warm_up: WarmUp


class Runner:
    """Runs one test with one set of arguments.

    Args:
        set_up_function: The function whose result each run starts from, or None.
        world_config: The hosts, the servers and the time limit of each run.
        arguments: The test's arguments by name, except for ``world``.
        generated_names: The names of those that ``@given`` supplies.
        session: None outside pytest. All runs then happen in this process.
        directory: A real directory for the data of servers, if this process makes runs with them.
        progress: Shows the phase and the number of runs.
    """

    def __init__(
        self,
        test: AsyncTest,
        set_up_function: AsyncTest | None,
        world_config: WorldConfig,
        arguments: dict[str, Any],
        generated_names: tuple[str, ...],
        session: PytestSession | None,
        directory: Path | None,
        progress: ProgressLine,
    ) -> None:
        """Also tell the session if the test is already known to need the fork server."""
        self._set_up_function = set_up_function
        self._server_directory = directory
        self._test = test
        self._world_config = world_config
        self._arguments = arguments
        self._generated_names = generated_names
        self._session = session
        self.progress = progress
        #: The plan of the run that has started but has no result yet, or None.
        self.plan_in_progress: TestPlan | None = None
        self._show_status: Callable[[str], Any] = progress.refresh
        #: The real ``time.monotonic()`` after which runs are stopped. With None, each may take 10 minutes.
        self.stop_at: float | None = None
        # A test needs the fork server if it has a set-up or real servers. A test that starts a command needs
        # it too, but that shows only in a run.
        if session is not None and (set_up_function is not None or world_config.servers):
            session.fork_server.is_needed = True
        #: The result of the set-up, in the process that makes or forks the runs.
        self._saved_world: SavedWorld | None = None
        #: The warnings of forked runs that were passed on to pytest. Each is passed on only once.
        self._reissued_warnings: set[_WarningDescription] = set()
        #: In the fork server, the exception classes from before the first run.
        self._shared_exception_classes: set[type[BaseException]] = set()
        #: In the fork server, what the commands of earlier runs have imported.
        self._import_cache = ImportCache()
        #: The real Unix time before the first run.
        self._created_at = time()

    @property
    def fork_server(self) -> ForkServer | None:
        """The server that makes the runs, or None if this process does."""
        if self._session is not None and self._session.fork_server.is_needed:
            return self._session.fork_server
        return None

    def run_plan(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None = None, *, records_calls: bool = False
    ) -> SimulationResult:
        """Run the test once, with its own fixtures and generated data. See ``run_test``.

        Raises:
            RunStopped: The run has not ended by ``stop_at``.
        """
        # A time limit may have killed the fork server, and with it the result of the set-up.
        if self.fork_server is not None and (failed_set_up := self.run_set_up()) is not None:
            raise ForkServerFailed("the set-up has failed when it was repeated") from failed_set_up.error
        self.plan_in_progress = plan
        result = self._run_here_or_forked(plan, trace, records_calls)
        self.plan_in_progress = None
        self.progress.add_run()
        return result

    def run_set_up(self) -> SimulationResult | None:
        """Run the test's set-up function, unless there is none or the fork server already has its result.

        Returns:
            The run of the set-up if it has failed, and otherwise None.
        """
        if self._set_up_function is None:
            return None
        server = self.fork_server
        # With ``@given``, each example gets here, but only the first one runs the set-up.
        if server is not None and server.is_set_up:
            return None
        _require_no_generated_parameters(self._set_up_function, self._generated_names)
        phase = self.progress.phase
        self.progress.enter_phase("set-up")
        result = self._run_here_or_forked(_SET_UP_PLAN, trace=None, records_calls=False)
        if result.is_rejected:
            raise ValueError("assume() has discarded the set-up, which runs only once")
        if result.error is not None:
            return self._repeat_failed_set_up(result)
        if server is not None:
            server.is_set_up = True
        self.progress.enter_phase(phase)
        return None

    def _repeat_failed_set_up(self, failure: SimulationResult) -> SimulationResult:
        """Run the set-up again to record its calls for the report, which is too slow to do every time.

        Return the new run, or ``failure`` if the new run happens to pass.
        """
        repeated = self._run_here_or_forked(_SET_UP_PLAN, trace=None, records_calls=True)
        return failure if repeated.error is None else repeated

    def _run_here_or_forked(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        """Make a run in this process, or in the fork server once the test has turned out to need it.

        If a run hangs because a thread was preempted, it is repeated without that preemption.
        """
        if self.fork_server is None:
            try:
                return retry_if_preemption_hangs(plan, lambda: self._run_here(plan, trace, records_calls))
            except _NeedsForkServer:
                # The test has tried to start a command, which needs the fork server. This run and all later
                # ones therefore happen there.
                pass
        return retry_if_preemption_hangs(plan, lambda: self._run_forked(plan, trace, records_calls))

    def show_output(self, result: SimulationResult) -> None:
        """Let pytest report only this run's output and log, unless every run's output is shown anyway."""
        if self._session is not None and not self._session.shows_all_output:
            self._session.fixtures.take_output()  # with ``@given``, that of an earlier failing example
            self._session.fixtures.add_output(result.output)

    def _run_here(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        """Make a run in the user's process, with new fixtures.

        Raises:
            _NeedsForkServer: The test has tried to start a command, so it needs the fork server.
        """
        # The arguments from ``@given`` are used for several runs, and the test may modify them. Pass copies.
        generated = {name: _copy_containers(self._arguments[name]) for name in self._generated_names}

        def run(arguments: dict[str, Any]) -> SimulationResult:
            result = self._run_test_or_set_up(
                arguments | generated, plan, trace, records_calls, on_command=self._switch_to_fork_server
            )
            # The test or one of its programs may have caught the exception from ``_switch_to_fork_server``.
            if self.fork_server is not None:
                raise _NeedsForkServer
            return result

        if self._session is None or self._session.shows_all_output:
            return self._run_with_fixtures(run, plan)
        fixtures = self._session.fixtures
        # The check for leaked state may make a run after ``show_output``.
        shown_output = fixtures.take_output()
        result = self._run_with_fixtures(run, plan)  # if this raises, pytest reports the run's output
        result = replace(result, output=fixtures.take_output())
        fixtures.add_output(shown_output)
        return result

    def _run_with_fixtures(
        self, run: Callable[[dict[str, Any]], SimulationResult], plan: TestPlan
    ) -> SimulationResult:
        """Set up new fixtures, call ``run`` with the test's arguments, and tear the fixtures down.

        An error of the teardown is a failure of the run. An error of the setup is raised.
        """
        if self._session is None:
            return run(self._arguments)
        fixtures = self._session.fixtures
        try:
            new_fixtures = fixtures.set_up()
            # ``_arguments`` has the values that pytest has passed to the test. Use the new ones.
            result = run({name: new_fixtures.get(name, value) for name, value in self._arguments.items()})
            if result.is_rejected:
                return result
            checked_names = None
            if self._set_up_function is not None and plan == _SET_UP_PLAN:
                # The test has not run, so a fixture that only the test uses may complain about missing calls.
                checked_names = inspect.signature(self._set_up_function).parameters
            return replace(result, error=fixtures.tear_down(result.error, checked_names))
        finally:
            # This does nothing after ``tear_down``. It cleans up after a rejected or aborted run.
            fixtures.discard()

    def _switch_to_fork_server(self) -> None:
        """Abandon the current run, which is about to start a command, and make later runs in the fork server.

        Without pytest, there is no fork server, so this lets the command start in this process.
        """
        if self._session is not None:
            self._session.fork_server.is_needed = True
            raise _NeedsForkServer

    def _run_test_or_set_up(
        self,
        arguments: dict[str, Any],
        plan: TestPlan,
        trace: Callable[[bytes], None] | None,
        records_calls: bool,
        on_command: Callable[[], None] = lambda: None,
    ) -> SimulationResult:
        """Run the test or its set-up in this process.

        The plan ``_SET_UP_PLAN`` selects the set-up. If that succeeds, its world is saved for later runs.

        Args:
            arguments: The test's arguments by name, except for ``world``.
            on_command: Called just before the run starts a command. It may raise to abandon the run.
        """
        function = self._test
        runs_set_up = False
        if self._set_up_function is not None and plan == _SET_UP_PLAN:
            function = self._set_up_function
            runs_set_up = True
            arguments = _arguments_accepted_by(function, arguments)

        async def once(world: SimulatedWorld) -> None:
            await function(**arguments, world=world)

        world = self._create_world(plan, trace, on_command, runs_set_up=runs_set_up)
        result = run_in_world(once, world, self._world_config, plan, records_calls=records_calls)
        if runs_set_up and result.error is None:
            self._saved_world = WorldControl(world).save()
        return result

    def _create_world(
        self,
        plan: TestPlan,
        trace: Callable[[bytes], None] | None,
        on_command: Callable[[], None],
        *,
        runs_set_up: bool,
    ) -> SimulatedWorld:
        """Return the world for one run.

        A test can have a set-up function, which runs first in a world of its own. Later worlds start with the
        files and data that it has left.

        Args:
            on_command: Called just before the run starts a command.
            runs_set_up: This world is the one for the set-up function.
        """
        world = create_world(self._world_config, plan, trace)
        control = WorldControl(world)
        control.kernel.stop_at = self._stop_time_of_next_run()
        control.kernel.on_real_wait = lambda: self._show_status(describe_progress(world))
        # The test's thread itself starts the servers, and cannot show progress meanwhile.
        if self._world_config.servers:
            self.progress.show_before_slow_step()
        control.call_before_commands(on_command)
        # The data that the set-up leaves in the real servers becomes their initial data in later runs.
        control.use_server_directory(self._server_directory, saves_data=runs_set_up)
        if self._saved_world is not None:
            control.continue_from(self._saved_world)
        return world

    def _stop_time_of_next_run(self) -> float:
        return monotonic() + _RUN_SECONDS_MAX if self.stop_at is None else self.stop_at

    # -- forked runs, in the user's process -------------------------------------------------------

    def _run_forked(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        """Let a child of the fork server make a run, and reproduce its output, warnings and error here."""
        assert self._session is not None
        # The child has its own fixtures, which may need the same resources as those of this process.
        self._session.fixtures.discard()
        request = _RunRequest(
            plan=plan,
            has_trace=trace is not None,
            records_calls=records_calls,
            generated_arguments=self._pickle_generated_arguments(),
            # These are the lines at which a preemption has hung an earlier run. The child must avoid them.
            unsafe_sites=Preemptor.unsafe_sites,
            stop_at=self._stop_time_of_next_run(),
        )
        started_at = monotonic()

        def on_wait(status: str) -> None:
            self.progress.refresh(status)
            # The child cannot stop itself while it is in a fixture, or in C code that holds the GIL.
            if monotonic() > request.stop_at + _KILL_AFTER_SECONDS:
                raise stopped_run_error(plan, monotonic() - started_at, status)

        try:
            response = self._session.fork_server.request(request, on_wait)
        except BaseException as interruption:
            # If pytest-timeout has interrupted the wait, say which plan was running.
            raise_if_pytest_timeout(interruption, plan)
            raise
        return self._unpack_response(response, plan, trace)

    def _unpack_response(
        self, response: Response, plan: TestPlan, trace: Callable[[bytes], None] | None
    ) -> SimulationResult:
        """Return the result of a forked run, and pass on its output, warnings and trace.

        Raises:
            ForkServerFailed: The child has died.
            BaseException: A copy of the error that has aborted the run, such as a hang.
        """
        assert self._session is not None
        # An empty response means that the child has died. Its output is the only clue to the reason.
        if not response.pickled_value:
            self._session.fixtures.add_output(Output(response.stdout, response.stderr))
            raise _child_died_error(response, plan)
        outcome: _RunOutcome = pickle.loads(response.pickled_value)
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

    def serve(self, connection: Connection) -> None:
        """Act as the fork server: fork a child for each run that the user's process requests, until EOF."""
        assert self._session is not None
        assert self._session.directory is not None
        write = partial(os.pwrite, os.open(self._session.directory.with_name(STATUS_FILE), os.O_WRONLY))
        self._show_status = lambda status: write(f"{status}\n".encode(errors="replace"), 0)
        self._session.fixtures.discard()  # each child sets up its own
        # Errors are sent to the user's process, which lacks the classes that a run defines or imports. So
        # record the exception classes that exist before any run. That process probably has those too.
        self._shared_exception_classes = exception_classes()
        # Let the commands of all runs share one cache of imported modules.
        Commands.lasting_cache = self._import_cache
        # The simulator searches all loaded modules for functions to replace, such as ``time.time``. Do that
        # once here, or each child would repeat it.
        patches.prepare()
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
        outcome = self._run_for_request(request)
        # Later children start from the world that the set-up has left, and reuse this run's new imports.
        saved_world = self._saved_world if request.plan == _SET_UP_PLAN else None
        return outcome, _InheritedState(saved_world, warm_up=self._import_cache.added)

    def _run_for_request(self, request: _RunRequest) -> _RunOutcome:
        """Make the requested run, and return its result, error, trace, log and warnings in picklable form."""
        assert self._session is not None
        fixtures = self._session.fixtures
        fixtures.take_log()  # drop that of the fork server
        trace_chunks: list[bytes] = []
        trace = trace_chunks.append if request.has_trace else None

        def run(arguments: dict[str, Any]) -> SimulationResult:
            generated = pickle.loads(request.generated_arguments)
            return self._run_test_or_set_up(arguments | generated, request.plan, trace, request.records_calls)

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
        )

    def _describe_error(self, error: BaseException) -> ErrorDescription:
        assert self._session is not None
        return describe_error(error, self._shared_exception_classes, shows_locals=self._session.shows_locals)

    def _describe_warning(self, warning: warnings.WarningMessage) -> _WarningDescription:
        category = describe_class(warning.category, self._shared_exception_classes)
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


def _arguments_accepted_by(function: AsyncTest, arguments: dict[str, Any]) -> dict[str, Any]:
    """Return those of the arguments for which the function has a parameter."""
    parameters = inspect.signature(function).parameters
    return {name: value for name, value in arguments.items() if name in parameters}


def _require_no_generated_parameters(set_up_function: AsyncTest, generated_names: tuple[str, ...]) -> None:
    """Raise ``TypeError`` if the set-up function takes one of the arguments that ``@given`` generates."""
    parameters = inspect.signature(set_up_function).parameters
    names = [name for name in generated_names if name in parameters]
    if names:
        raise TypeError(f"the set-up runs only once, so it cannot receive {min(names)} from @given")


def _child_died_error(response: Response, plan: TestPlan) -> ForkServerFailed:
    """Return the error for a forked child that has exited without a response."""
    if response.exit_code < 0:
        how = f"was ended by signal {-response.exit_code} ({signal.strsignal(-response.exit_code)})"
    else:
        how = f"exited with status {response.exit_code}"
    error = ForkServerFailed(f"the process of a run {how} before it had a result; see its captured output")
    error.add_note(f"To reproduce: --tercet-replay '{plan}'")
    return error


def _copy_containers(value: Any) -> Any:
    """Copy nested built-in containers, but share all other objects in them with the original.

    Copying another object is not safe: its identity may matter to the test, or it may be the object of
    ``st.data()``, which draws from Hypothesis.
    """
    kind = type(value)
    if kind is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    if kind in (list, tuple):
        return kind(map(_copy_containers, value))
    if kind in (set, bytearray):
        return value.copy()
    return value
