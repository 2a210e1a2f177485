"""User workloads: a Python file that defines the clients' behavior and the final check.

The file must define two async functions, ``client(db, rng)`` and ``check(db)``. It may also define
``setup(db)``, a tuple ``machines``, ``check_operations(operations)`` to check the recorded operations, and
``faults(rng, members)`` to add faults to the generated ones. The file and its *neighbors*, the modules in its
directory, are reloaded for every run, so runs share no state.

A failed assertion is recorded with its operation as an anomaly. Any other exception, except a
``TercetError``, is a *mistake*: a bug in the workload, which says nothing about the system. So is a
``StateMachineError``, which reports a bug in one of the file's ``machines``.

The file's output goes to standard error, so that the command's output with ``--json`` stays valid.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable, Collection
from contextlib import redirect_stdout
from functools import partial
from importlib import invalidate_caches
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from tercet.core.errors import TercetError
from tercet.net.client.client import Client
from tercet.net.common.user_files import read_source
from tercet.net.statemachine.classes.definition import definition_of
from tercet.net.statemachine.errors import StateMachineError
from tercet.sim.common.violation import Checker, Violation
from tercet.sim.engine.seeds import stream
from tercet.sim.faults.catalog import Schedule
from tercet.sim.faults.schedules import require_valid_schedule

from ..history.format import CHECK_OPERATIONS, MISTAKE, Header, History, Operation, Result
from .recorder import Recorder
from .user_results import snapshot_of, stored_form

if TYPE_CHECKING:
    from tercet.sim.run import ClientContext

_RETRY_SECONDS = 0.2


class _Neighbors:
    """Makes the directory of the latest workload file importable, as ``python FILE`` does."""

    def __init__(self) -> None:
        self._directory: Path | None = None
        self._earlier_modules: set[str] = set()

    def reset(self, directory: Path) -> None:
        """Unload the neighbors of the previous file, and import from this directory from now on."""
        for name in self.files():
            del sys.modules[name]
        if str(self._directory) in sys.path:
            sys.path.remove(str(self._directory))
        self._directory = directory
        self._earlier_modules = set(sys.modules)
        sys.path.insert(0, str(directory))
        invalidate_caches()

    def files(self) -> dict[str, Path]:
        """Return the file or directory of each neighbor that has been imported, by its module's name."""
        if self._directory is None:
            return {}
        files = {}
        for name in sys.modules.keys() - self._earlier_modules:
            package = name.partition(".")[0]
            spec = getattr(sys.modules[name], "__spec__", None)
            if spec is None or package in self._earlier_modules:
                continue
            # A package without __init__.py has no origin.
            file = Path(spec.origin or next(iter(spec.submodule_search_locations or ()), ""))
            # Match the package's name too, because the directory may contain a virtual environment.
            if (file.parent / file.stem).is_relative_to(self._directory / package):
                files[name] = file
        return files


_neighbors = _Neighbors()


def neighbor_sources(file: str) -> dict[str, bytes]:
    """Load a workload file, and return the source of each neighbor that it has imported, by relative path."""
    load_workload(file)
    directory = Path(file).resolve().parent
    paths = (path for path in _neighbors.files().values() if path.suffix == ".py")
    return {path.relative_to(directory).as_posix(): path.read_bytes() for path in paths}


def require_assertions(file: str) -> None:
    """Raise ``ValueError`` if Python would skip the ``assert`` statements, and so the checks, of a file."""
    if not __debug__:
        raise ValueError(f"Python would skip the assertions of {file}: unset PYTHONOPTIMIZE, and omit -O")


def load_workload(file: str) -> ModuleType:
    """Load a workload file.

    Raises:
        ValueError: The file cannot be loaded, lacks a required function, or has invalid ``machines``.
    """
    require_assertions(file)
    path = Path(file)
    name = f"tercet_workload_{path.stem}"
    spec = spec_from_file_location(name, path)
    if spec is None or spec.loader is None or not path.is_file():
        raise ValueError(f"workload file {file!r} does not exist")
    _neighbors.reset(path.resolve().parent)
    module = module_from_spec(spec)
    sys.modules[name] = module
    try:
        read_source(path)  # for UTF-16, Python would only report null bytes
        with redirect_stdout(sys.stderr):
            spec.loader.exec_module(module)
    except (Exception, SystemExit) as error:
        raise ValueError(f"{file} cannot be loaded: {type(error).__name__}: {error}") from error
    _require_functions(file, module)
    _require_machines(file, module)
    return module


def _require_functions(file: str, module: ModuleType) -> None:
    """Raise ``ValueError`` if a required async function is missing, or if a synchronous one is async."""
    for name, parameters in (("client", "db, rng"), ("check", "db")):
        if not inspect.iscoroutinefunction(getattr(module, name, None)):
            raise ValueError(f"{file} needs a function: async def {name}({parameters})")
    for name in ("check_operations", "faults"):
        if inspect.iscoroutinefunction(getattr(module, name, None)):
            raise ValueError(f"{file}: {name} must not be async")


def _require_machines(file: str, module: ModuleType) -> None:
    """Raise ``ValueError`` unless members can load the file's ``machines``."""
    try:
        for machine in getattr(module, "machines", ()):
            definition_of(machine)
    except Exception as error:
        raise ValueError(f"{file}: machines must be a tuple of valid state machines: {error}") from error


def user_faults(file: str, seed: int, members: tuple[str, ...]) -> Schedule:
    """Return the file's faults for this seed, or () if it defines no ``faults``.

    Raises:
        ValueError: The function has raised, or has returned something other than valid faults.
    """
    draw_faults = getattr(load_workload(file), "faults", None)
    if draw_faults is None:
        return ()
    try:
        with redirect_stdout(sys.stderr):
            faults = list(draw_faults(stream(seed, "schedule/own"), members))
        for fault in faults:  # constructing a fault does not check the types of its fields
            msgspec.convert(msgspec.structs.asdict(fault), type(fault))
        require_valid_schedule(faults)
    except (Exception, SystemExit) as error:
        text = f"{file}: faults() must return a list of valid faults: {_describe_error(file, error)}"
        raise ValueError(text) from error
    return tuple(sorted(faults))


class UserWorkload:
    """The clients and the history of one run of a user workload; a ``sim.run.Experiment``."""

    def __init__(self, seed: int, file: str, pause_ms: int) -> None:
        self.module = load_workload(file)
        self.recorder = Recorder(Header(model="user", seed=seed))
        self._file = file
        self._pause_ms = pause_ms
        self._setup_done = trio.Event()
        self._finished_clients = 0
        self._results: dict[int, object] = {}  # those that the history cannot store, by invocation time

    @property
    def options(self) -> dict[str, Any]:
        """The ``MemberConfig`` fields that register the file's state machines."""
        machines = getattr(self.module, "machines", ())
        return {"machines": tuple(map(definition_of, machines))} if machines else {}

    @property
    def upgrade(self) -> dict[str, Any]:
        """Always empty: the file has one version of each state machine."""
        return {}

    @property
    def operations(self) -> int:
        """The number of ``client`` calls started so far."""
        return self.recorder.invoked

    def history(self) -> History:
        """Return the recorded history, including the result of the file's own checker."""
        history = self.recorder.history()
        check = getattr(self.module, "check_operations", None)
        if check is None:
            return history
        now = self.recorder.time(0)  # the next unused timestamp, after all operations
        anomaly = None
        try:
            with redirect_stdout(sys.stderr):
                result = check(tuple(map(self._with_own_result, history.operations)))
            if not isinstance(result, str | None):  # False could mean "failed" or "no violation"
                raise TypeError(
                    f"check_operations returned {result!r}: return a description of the violation, or None"
                )
            anomaly = result
        except AssertionError as error:
            anomaly = _describe_error(self._file, error)
        except (Exception, SystemExit) as error:
            self._record_mistake("check_operations", 0, now, error)
        self.recorder.note(
            Operation(
                0, CHECK_OPERATIONS, now, returned=self.recorder.time(0), outcome="ok", error=anomaly or ""
            )
        )
        return self.recorder.history()

    def _with_own_result(self, operation: Operation) -> Operation:
        """Return an operation with the value that the file has returned, instead of its text."""
        if operation.invoke not in self._results:
            return operation
        return msgspec.structs.replace(operation, result=self._results[operation.invoke])

    def may_have_caused(self, violation: Violation, client_hosts: Collection[str]) -> bool:
        """Return whether the file's code can explain a violation: it has escaped, crashed or not returned."""
        if violation.checker == Checker.ISOLATION or violation.cause() == (Checker.LIVENESS, "progress"):
            return True
        return violation.checker in (Checker.CRASH, Checker.LIVENESS) and violation.host in client_hosts

    def _record_mistake(self, function: str, process: int, now: int, error: BaseException) -> None:
        text = f"{function}() raised {_describe_error(self._file, error)}"
        note = Operation(process, MISTAKE, self.recorder.time(now), error=text, description=text)
        self.recorder.note(note)

    async def client(self, context: ClientContext) -> None:
        """Run one client until ``context.stop``.

        The first client runs the setup, and the last one to finish runs the check.
        """
        rng = context.world.rng.stream("own")
        async with Client(context.client()) as db:
            # A fault can kill the first client during the setup. It then restarts with a higher number.
            is_first_client = context.number % context.count == 0
            if is_first_client and not self._setup_done.is_set():
                await self._prepare(db, context)
            await self._setup_done.wait()
            while not context.stop.is_set():
                await self._call("client", partial(self.module.client, db, rng), context)
                await context.world.clock.sleep(rng.randrange(1, self._pause_ms + 1) / 1000)
            self._finished_clients += 1
            if self._finished_clients == context.count:
                await self._call("check", partial(self.module.check, db), context)

    async def _prepare(self, db: Client, context: ClientContext) -> None:
        """Retry ``setup`` until it succeeds, because faults may already be active."""
        needs_setup = hasattr(self.module, "setup")
        while needs_setup:
            try:
                await self.module.setup(db)
                needs_setup = False
            except (Exception, SystemExit) as error:
                if unexpected := _unexpected_errors(error):
                    self._record_mistake("setup", context.number, context.now(), unexpected[0])
                    break
                await context.world.clock.sleep(_RETRY_SECONDS)
        self._setup_done.set()

    async def _call(self, name: str, call: Callable[[], Awaitable[object]], context: ClientContext) -> None:
        """Run and record a function of the file, with its anomaly or its mistake."""
        operation = Operation(context.number, name, 0)

        async def act() -> Result:
            """Return the result for the history, and keep the value itself if that differs."""
            invoked_at = self.recorder.latest
            try:
                result = await call()
            except StateMachineError as error:  # the recorder would take it for an ordinary rejection
                self._record_mistake(name, context.number, context.now(), error)
                raise
            if name == "check" and result is not None:  # False or a description must not count as a pass
                raise TypeError(f"check returned {result!r}: use assert, and return nothing")
            stored = stored_form(result)
            if stored is not result:
                self._results[invoked_at] = snapshot_of(result)
            return stored

        try:
            await self.recorder.call(operation, act, context.now)
        except (Exception, SystemExit) as error:
            unexpected = _unexpected_errors(error)
            mistakes = [leaf for leaf in unexpected if not isinstance(leaf, AssertionError)]
            if mistakes:
                self._record_mistake(name, context.number, context.now(), mistakes[0])
            elif unexpected:
                anomaly = _describe_error(self._file, unexpected[0])
                self.recorder.report_anomaly(operation, context.now(), anomaly)


def _unexpected_errors(error: BaseException) -> list[BaseException]:
    """Return the error, or the errors that a nursery has grouped, without those that faults cause."""
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _unexpected_errors(inner)]
    is_caused_by_faults = isinstance(error, TercetError) and not isinstance(error, StateMachineError)
    return [] if is_caused_by_faults else [error]


def _describe_error(file: str, error: BaseException) -> str:
    """Format the error with the line of the workload file that raised it."""
    name = Path(file).name
    frames = [
        frame for frame in traceback.extract_tb(error.__traceback__) if Path(frame.filename).name == name
    ]
    location = f" at {name}:{frames[-1].lineno}: {frames[-1].line}" if frames else ""
    message = f": {error}" if str(error) else ""
    return f"{type(error).__name__}{message}{location}"
