"""Run all describers around their methods for the duration of one run."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from inspect import iscoroutine, isgenerator
from typing import Any, Final

from tercet.core.rpc_errors import RpcError

from ...cluster import Cluster
from ...recording.timeline import ErrorEvent, TimelineEvent
from ...world.host import CURRENT_PROCESS
from ..messages import MessageReader
from ..wrapping import running_host, wrapped
from . import auth, clients, compaction, expiry, health, loads, peer_calls, requests, storage, watches
from .describers import DecisionLog, Describer, Description, Outcome, RunRecord

DESCRIBERS: Final = tuple(
    describer
    for module in (auth, clients, compaction, expiry, health, loads, peer_calls, requests, storage, watches)
    for area in module.AREAS
    for describer in area.describers
)


class DecisionRecorder:
    """Records the decisions of one run.

    Args:
        client_name: Returns the workload or the program whose task is running.

    Attributes:
        events: Those so far, in time order. The first error of each describer is among them, so that a story
            admits its gaps. A bug may have damaged the state that it reads, and the run continues.
    """

    def __init__(self, reader: MessageReader, client_name: Callable[[], str]) -> None:
        self.events: list[TimelineEvent] = []
        self._failed_describers: set[Describer] = set()
        self._reader = reader
        self._client_name = client_name

    @contextmanager
    def observing(self, cluster: Cluster) -> Iterator[None]:
        """Record while the body runs. Enter it before the members start, because they keep bound methods."""
        run = RunRecord(cluster, self._reader, lambda: cluster.sim.now, self._client_name, self.events, {})
        with ExitStack() as stack:
            for describer in DESCRIBERS:
                wrapper = partial(self._call_with_describer, run, describer)
                stack.enter_context(wrapped(describer.owner, describer.method, wrapper))
            yield

    def _call_with_describer(
        self, run: RunRecord, describer: Describer, method: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call ``method`` inside its describer. A coroutine or generator has its outcome only at its end."""
        description = self._start_describer(run, describer, args, kwargs)
        if description is None:
            return method(*args, **kwargs)
        report = partial(self._resume_describer, run, describer, description)
        try:
            value = method(*args, **kwargs)
        except BaseException as error:
            report(_outcome_of(error))
            raise
        if iscoroutine(value):
            return _await_and_report(value, report)
        if isgenerator(value):
            return _run_steps_and_report(value, report)
        report(Outcome(value))
        return value

    def _start_describer(
        self, run: RunRecord, describer: Describer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Description | None:
        """Run a describer up to its ``yield``. Return None if it has ended instead."""
        if running_host() is None:
            return None
        try:
            log = DecisionLog(run, CURRENT_PROCESS.get(), describer.component)
            description = describer.function(log, *args, **kwargs)
            if description is not None:
                next(description)
        except Exception as error:
            self._record_unless_finished(run, describer, error)
            return None
        return description

    def _resume_describer(
        self, run: RunRecord, describer: Describer, description: Description, outcome: Outcome
    ) -> None:
        """Run the rest of a describer, with the outcome of its method."""
        if running_host() is None:  # the process was killed within the method
            return
        try:
            description.send(outcome)
        except Exception as error:
            self._record_unless_finished(run, describer, error)

    def _record_unless_finished(self, run: RunRecord, describer: Describer, error: Exception) -> None:
        """Record the error of a describer. ``StopIteration`` only means that it has returned."""
        if not isinstance(error, StopIteration) and describer not in self._failed_describers:
            self._failed_describers.add(describer)
            text = f"the story cannot describe {describer.owner.__name__}.{describer.method}: {error!r}"
            self.events.append(ErrorEvent(at=run.now(), host=running_host() or "", text=text))


async def _await_and_report(coroutine: Coroutine[Any, Any, Any], report: Callable[[Outcome], None]) -> Any:
    """Await the coroutine of an observed method, and pass its result or its error to ``report``."""
    try:
        value = await coroutine
    except GeneratorExit:  # the garbage collector can raise it in any process
        raise
    except BaseException as error:
        report(_outcome_of(error))
        raise
    report(Outcome(value))
    return value


def _run_steps_and_report(
    steps: Generator[Any, Any, Any], report: Callable[[Outcome], None]
) -> Generator[Any, Any, Any]:
    """Run the generator of an observed method, and pass its result or its error to ``report``."""
    try:
        value = yield from steps
    except Exception as error:
        report(_outcome_of(error))
        raise
    report(Outcome(value))
    return value


def _outcome_of(error: BaseException) -> Outcome:
    if not isinstance(error, Exception):  # such as Trio's ``Cancelled``
        return Outcome(error=type(error).__name__)
    message = error.message if isinstance(error, RpcError) else str(error)
    return Outcome(error=message or type(error).__name__)
