"""Make the runs of one test, in this process or in the children of its ``fork_server``."""

from __future__ import annotations

import io
import logging
import pickle
import signal
import sys
import warnings
from collections.abc import Awaitable, Callable
from multiprocessing.connection import Connection
from typing import Any, NamedTuple, TypeAlias

from hypothesis.strategies import DataObject
from msgspec.structs import replace

from tercet.sim.host_os.preemption import Preemptor
from tercet.sim.testbed.world import SimulatedWorld

from .error_transfer import (
    ClassDescription,
    ErrorDescription,
    describe_class,
    describe_error,
    exception_classes,
    rebuild_class,
    rebuild_error,
)
from .fixtures import Fixtures
from .fork_server import ForkServer, ForkServerFailed, Response, serve
from .hypothesis_calls import leave_example
from .plan import TestPlan
from .runs import Output, Setup, SimulationResult, avoiding_hangs, raise_if_timeout, run_once

__tracebackhide__ = True  # pytest shows only the test's frames

__all__ = ["AsyncTest", "PytestSession", "Runner"]

AsyncTest: TypeAlias = Callable[..., Awaitable[object]]


class PytestSession(NamedTuple):
    """What pytest provides for the runs of one test."""

    fixtures: Fixtures
    fork_server: ForkServer
    shows_all_output: bool  # pytest captures nothing, or replays one plan
    shows_locals: bool  # ``--showlocals``
    #: Adds text to the section "Captured log call" of the test's report.
    add_log: Callable[[str], None]
    #: In the fork server, its connection. None in the user's process.
    connection: Connection | None = None


class _StartsCommand(BaseException):
    """Ends a run in the user's process, before a command loads modules that cannot be unloaded."""


class _Request(NamedTuple):
    """One run, for a child of the fork server."""

    plan: TestPlan
    has_trace: bool
    records_calls: bool
    generated: bytes  # the pickled arguments from ``@given``
    unsafe_sites: set[str]  # see ``Preemptor``


class _Outcome(NamedTuple):
    """The response to a ``_Request``."""

    result: SimulationResult | None  # without its error. None: the run has raised the error
    error: ErrorDescription | None
    trace: bytes
    log: str
    warnings: list[tuple[str, ClassDescription, str, int]]  # the message, category, file and line


class Runner:
    """Runs one test with one set of arguments.

    Args:
        arguments: The test's arguments by name, except for ``world``.
        generated: The names of those that ``@given`` supplies.
        session: None outside pytest. All runs then happen in this process.
    """

    def __init__(
        self,
        test: AsyncTest,
        setup: Setup,
        arguments: dict[str, Any],
        generated: tuple[str, ...],
        session: PytestSession | None,
    ) -> None:
        self._test = test
        self._setup = setup
        self._arguments = arguments
        self._generated = generated
        self._session = session
        #: The warnings of forked runs that this process has repeated. pytest would keep each repetition.
        self._warned: set[object] = set()
        #: In the fork server, the exception classes from before the first run.
        self._shared_classes: set[type[BaseException]] = set()

    @property
    def fork_server(self) -> ForkServer | None:
        """The server that makes the runs, or None if this process does."""
        if self._session is not None and self._session.fork_server.is_needed:
            return self._session.fork_server
        return None

    def play(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None = None, *, records_calls: bool = False
    ) -> SimulationResult:
        """Run the test once, with its own fixtures and generated data. See ``run_test``."""
        if self.fork_server is None:
            try:
                return avoiding_hangs(plan, lambda: self._play_here(plan, trace, records_calls))
            except _StartsCommand:
                pass
        return avoiding_hangs(plan, lambda: self._play_forked(plan, trace, records_calls))

    def show_output(self, result: SimulationResult) -> None:
        """Pass what a forked run has printed and logged to pytest, unless that has happened."""
        if self._session is not None and not self._session.shows_all_output:
            self._print(result.output)

    def _print(self, output: Output) -> None:
        assert self._session is not None
        sys.stdout.write(output.stdout)
        sys.stderr.write(output.stderr)
        if output.log:
            self._session.add_log(output.log)

    def _play_here(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        session = self._session
        fixtures = {} if session is None else session.fixtures.for_next_run()
        own = {name: fixtures.get(name, value) for name, value in self._arguments.items()}
        for name in self._generated:  # one example runs in several worlds, and each may consume its input
            own[name] = _copy_containers(self._arguments[name])

        def on_command() -> None:
            if session is not None:
                session.fork_server.is_needed = True
                raise _StartsCommand

        def prepare(world: SimulatedWorld) -> None:
            world._kernel.on_command = on_command

        result = run_once(_bound(self._test, own), self._setup, plan, trace, records_calls, prepare)
        if self.fork_server is not None:  # the test or a program may have caught the exception
            raise _StartsCommand
        return result

    # -- forked runs, in the user's process -------------------------------------------------------

    def _play_forked(
        self, plan: TestPlan, trace: Callable[[bytes], None] | None, records_calls: bool
    ) -> SimulationResult:
        assert self._session is not None
        request = _Request(
            plan, trace is not None, records_calls, self._pickle_generated(), Preemptor.unsafe_sites
        )
        try:
            response = self._session.fork_server.request(request)
        except BaseException as interruption:
            raise_if_timeout(interruption, plan)
            raise
        if not response.value:
            self._print(Output(response.stdout, response.stderr))
            raise _death_of_child(response, plan)
        outcome: _Outcome = pickle.loads(response.value)
        output = Output(response.stdout, response.stderr, outcome.log)
        if self._session.shows_all_output or outcome.result is None:
            self._print(output)
        for warning in outcome.warnings:
            if warning not in self._warned:
                self._warned.add(warning)
                message, category, file, line = warning
                warnings.warn_explicit(message, rebuild_class(category), file, line)
        if trace is not None and outcome.trace:
            trace(outcome.trace)
        error = None if outcome.error is None else rebuild_error(outcome.error)
        if outcome.result is None:
            assert error is not None
            raise error
        return replace(outcome.result, error=error, output=output)

    def _pickle_generated(self) -> bytes:
        values = {name: self._arguments[name] for name in self._generated}
        reason = "a test with commands, servers or a set-up runs in another process"
        if any(isinstance(value, DataObject) for value in values.values()):
            raise TypeError(f"{reason}, where data.draw cannot work; pass the strategies to @given instead")
        try:
            return pickle.dumps(values)
        except (pickle.PicklingError, TypeError, AttributeError) as error:
            raise TypeError(f"{reason}, so its arguments from @given must be picklable: {error}") from None

    # -- forked runs, in the fork server ----------------------------------------------------------

    def serve(self, connection: Connection) -> None:
        """Make the runs that the user's process requests, until it closes the connection."""
        self._shared_classes = exception_classes()
        serve(connection, self._run_in_child, self._inherit)

    def _run_in_child(self, request: _Request) -> tuple[_Outcome, object]:
        """Return the response, and a picklable value for ``_inherit`` or None."""
        assert self._session is not None
        leave_example()
        Preemptor.unsafe_sites.update(request.unsafe_sites)
        arguments = self._arguments | pickle.loads(request.generated)
        log = _capture_log()
        chunks: list[bytes] = []
        trace = chunks.append if request.has_trace else None
        result = None
        with warnings.catch_warnings(record=True) as caught:
            try:
                test = _bound(self._test, arguments)
                result = run_once(test, self._setup, request.plan, trace, request.records_calls)
                error = result.error
                result = replace(result, error=None)
            except BaseException as raised:
                error = raised
        shared = self._shared_classes
        outcome = _Outcome(
            result,
            None if error is None else describe_error(error, shared, shows_locals=self._session.shows_locals),
            b"".join(chunks),
            log.getvalue(),
            [
                (
                    str(warning.message),
                    describe_class(warning.category, shared),
                    warning.filename,
                    warning.lineno,
                )
                for warning in caught
            ],
        )
        return outcome, None

    def _inherit(self, value: object) -> None:
        """Receive a child's second value in the server, before the next fork."""


def _bound(test: AsyncTest, arguments: dict[str, Any]) -> Callable[[SimulatedWorld], Awaitable[None]]:
    async def once(world: SimulatedWorld) -> None:
        await test(**arguments, world=world)

    return once


def _capture_log() -> io.StringIO:
    """Return a stream that receives the log records in the format of pytest's report."""
    stream = io.StringIO()
    for handler in reversed(logging.root.handlers):  # that of ``caplog`` is added first
        if type(handler).__name__ == "LogCaptureHandler" and isinstance(handler, logging.StreamHandler):
            handler.setStream(stream)
            break
    return stream


def _death_of_child(response: Response, plan: TestPlan) -> ForkServerFailed:
    if response.exit_code < 0:
        how = f"was ended by signal {-response.exit_code} ({signal.strsignal(-response.exit_code)})"
    else:
        how = f"exited with status {response.exit_code}"
    error = ForkServerFailed(f"the process of a run {how} before it had a result; see its captured output")
    error.add_note(f"To reproduce: --tercet-replay '{plan}'")
    return error


def _copy_containers(value: Any) -> Any:
    """Copy nested built-in containers. Other objects may have an identity, or draw from Hypothesis."""
    kind = type(value)
    if kind is dict:
        return {key: _copy_containers(item) for key, item in value.items()}
    if kind in (list, tuple):
        return kind(map(_copy_containers, value))
    return value.copy() if kind in (set, bytearray) else value
