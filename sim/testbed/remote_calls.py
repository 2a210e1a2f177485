"""Report the calls between the processes of a test, their remote tasks, and the blocks of ``serve``.

As in ``client_calls``, methods are wrapped for the duration of a run, and the wrappers add no checkpoint.
A task is matched with its call by the circuit and the number that both ends know, and never by its time.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import count
from traceback import walk_tb
from typing import Any, Final, NamedTuple
from zlib import crc32

import trio

from tercet.core.errors import Rejected, Unavailable
from tercet.core.remote.callee import Task
from tercet.core.remote.caller import Call, Caller
from tercet.core.remote.frames import Outcome
from tercet.net.client.recipes.task_errors import is_bug
from tercet.net.client.remote.method import RemoteMethod
from tercet.net.client.remote.target import Stream, Target
from tercet.net.common.exception_groups import only_leaf
from tercet.net.common.task_events import REMOTE_TASKS, RemoteTaskEvent, TaskAttempt

from ..common.characters import readable
from ..common.objects import ObjectId
from ..recording.timeline import (
    WHOLE_CHARS,
    CallEvent,
    RemoteCallEvent,
    SourceLine,
    Timeline,
    current_timeline,
    location_of,
)
from ..story.wrapping import running_host, wrapped, wrapped_async
from ..world.host import CURRENT_PROCESS
from .client_calls import (
    VALUE_CHARACTERS_MAX,
    calling_line,
    calling_task,
    describe_error,
    format_arguments,
    format_value,
)
from .failing_tasks import FailingTasks
from .nemesis import IS_IN_REMOTE_TASK, Sender, TestbedNemesis
from .own_code import is_own
from .served_blocks import report_served_blocks
from .task_awaits import AwaitObserver

__tracebackhide__ = True  # hide these frames in pytest tracebacks

#: With one of these, the callee has reported the end of its task.
_RESPONSES: Final = (Outcome.RETURNED, Outcome.FAILED, Outcome.INTERRUPTED)


@dataclass
class RemoteTask:
    """The task of one call. Positions index the run's activity."""

    method: str
    start: int
    end: int | None = None  # None unless it has returned or raised an exception


class _Texts(NamedTuple):
    """A text with abbreviated values. ``whole`` is "" if it would be the same, or if no report needs it."""

    short: str
    whole: str


@dataclass(eq=False)
class _OpenCall:
    """A call or a stream of a program. It is sent several times if the earlier attempts have not started."""

    event: CallEvent
    finish: Callable[[str], None]
    method: str
    key: str
    instance: ObjectId
    program: str
    attempt: Call | None = None  # the latest one
    # Only for a stream:
    item_count: int = 0
    last_item: str = ""
    ending: str = ""  # what the last step of its reader has got; "" until then


#: The call whose attempts the current task sends.
_SENDING: Final = ContextVar[_OpenCall | None]("sending call", default=None)


class RemoteCalls:
    """Records the calls of one run on its timeline, and lets them trigger faults.

    Args:
        awaits: It is started with the first ``serve``.
        failures: Receives the start and the end of each task.

    Attributes:
        tasks: Those so far, if the run lists its requests.
    """

    def __init__(
        self, timeline: Timeline, nemesis: TestbedNemesis, awaits: AwaitObserver, failures: FailingTasks
    ) -> None:
        self.tasks: list[RemoteTask] = []
        self._timeline = timeline
        self._nemesis = nemesis
        self._awaits = awaits
        self._failures = failures
        self._numbers = count(1)
        self._streams: dict[Stream[Any], _OpenCall] = {}
        self._by_attempt: dict[Call, _OpenCall] = {}
        #: By circuit and number, the calls whose tasks have not started. Their callers may be gone.
        self._sent: dict[tuple[int, int], _OpenCall] = {}
        self._running: dict[object, tuple[_OpenCall, RemoteTask]] = {}

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Record the calls of all hosts while the body runs."""
        with ExitStack() as stack:
            stack.enter_context(wrapped_async(Target, "call", self._call))
            stack.enter_context(wrapped(Target, "stream", self._create_stream))
            stack.enter_context(wrapped_async(Stream, "__aenter__", self._enter_stream))
            stack.enter_context(wrapped_async(Stream, "_refill", self._refill_stream))
            stack.enter_context(wrapped_async(Stream, "__aexit__", self._exit_stream))
            stack.enter_context(wrapped(Caller, "start", self._start_attempt))
            stack.enter_context(wrapped(Caller, "_number", self._number_attempt))
            stack.enter_context(wrapped(Caller, "cancel", self._cancel_attempt))
            stack.enter_context(REMOTE_TASKS.sending_to(self._on_task))
            stack.enter_context(report_served_blocks(self._awaits.start))
            yield

    # -- the caller -------------------------------------------------------------------------------

    def _texts(self, describe: Callable[[int], str]) -> _Texts:
        """``describe`` receives the number of characters for each value."""
        short = describe(VALUE_CHARACTERS_MAX)
        whole = describe(WHOLE_CHARS) if self._timeline.keeps_whole_calls else short
        return _Texts(short, "" if whole == short else whole)

    def _begin(self, texts: _Texts, method: RemoteMethod[..., Any, Any], key: str) -> _OpenCall:
        process = CURRENT_PROCESS.get()
        event, finish = self._timeline.begin_call(process.host.name, texts.short)
        event.whole_call = texts.whole
        instance = ObjectId.task(method.service, key)
        event.objects = tuple(dict.fromkeys((instance, *calling_task())))
        event.line = calling_line()
        event.remote_number = next(self._numbers)
        # The second program with the same name on a host is called "name#2".
        return _OpenCall(event, finish, repr(method), key, instance, process.name.partition("#")[0])

    def _end(self, call: _OpenCall, outcome: str) -> None:
        attempt = call.attempt
        if attempt is not None:
            call.event.has_response = attempt.outcome in _RESPONSES
            del self._by_attempt[attempt]
            call.attempt = None
        if current_timeline() is not None:  # otherwise the test has ended, and the call has outlasted it
            call.finish(outcome)

    @contextmanager
    def _sending(self, call: _OpenCall) -> Iterator[None]:
        """Assign the attempts in the body to a call. An exception ends that call."""
        token = _SENDING.set(call)
        try:
            yield
        except BaseException as error:
            self._end(call, _describe_exception(error))
            raise
        finally:
            if not isinstance(sys.exception(), GeneratorExit):  # the garbage collector has another context
                _SENDING.reset(token)

    async def _call(self, original: Callable[..., Any], target: Target, /, *args: Any, **kwargs: Any) -> Any:
        if current_timeline() is None or not args or not isinstance(args[0], RemoteMethod):
            return await original(target, *args, **kwargs)
        texts = self._texts(partial(_format_call, target.key, "call", args, kwargs))
        call = self._begin(texts, args[0], target.key)
        with self._sending(call):
            result = await original(target, *args, **kwargs)
        call.event.has_returned = True
        outcome = self._texts(lambda limit: f"-> {format_value(result, limit)}")
        call.event.whole_outcome = outcome.whole
        self._end(call, outcome.short)
        return result

    def _create_stream(
        self, original: Callable[..., Any], target: Target, /, *args: Any, **kwargs: Any
    ) -> Any:
        stream = original(target, *args, **kwargs)
        # A stream does not keep its arguments.
        stream._tercet_texts = self._texts(partial(_format_call, target.key, "stream", args, kwargs))
        return stream

    async def _enter_stream(self, original: Callable[..., Any], stream: Stream[Any]) -> Any:
        texts = vars(stream).pop("_tercet_texts", None)
        if current_timeline() is None or texts is None:
            return await original(stream)
        call = self._begin(texts, stream.method, stream.key)
        with self._sending(call):
            entered = await original(stream)
        self._streams[stream] = call
        return entered

    async def _refill_stream(self, original: Callable[..., Any], stream: Stream[Any]) -> None:
        """Count the items here, because a blocking reader takes a whole batch at a time."""
        call = self._streams.get(stream)
        try:
            await original(stream)
        except Exception as error:
            if call is not None:
                call.event.has_returned = isinstance(error, StopAsyncIteration)
                call.ending = "and ended" if call.event.has_returned else f"and {_describe_exception(error)}"
            raise
        if call is not None and stream._batch:
            call.item_count += len(stream._batch)
            call.last_item = format_value(stream._batch[-1])

    async def _exit_stream(self, original: Callable[..., Any], stream: Stream[Any], *error: Any) -> Any:
        try:
            return await original(stream, *error)
        finally:
            call = self._streams.pop(stream, None)
            if call is not None:
                ending = call.ending or ("and was closed" if running_host() else "and was interrupted")
                self._end(call, f"received {_describe_items(call)}, {ending}")

    def _start_attempt(self, original: Callable[..., Call], circuit: Caller, *args: Any) -> Call:
        attempt = original(circuit, *args)
        call = _SENDING.get()
        if call is not None and call.event.end is None:
            if call.attempt is not None:
                del self._by_attempt[call.attempt]
            call.attempt = attempt
            self._by_attempt[attempt] = call
            self._index_sent(attempt)
        return attempt

    def _cancel_attempt(
        self, original: Callable[..., None], circuit: Caller, attempt: Call, *args: Any
    ) -> None:
        original(circuit, attempt, *args)
        call = self._by_attempt.get(attempt)
        if call is not None and attempt.outcome is None:  # otherwise it has never left the process
            self._note(call, "cancel", f"cancels {call.method} at {call.key!r}")

    def _number_attempt(
        self, original: Callable[..., None], circuit: Caller, attempt: Call, *args: Any
    ) -> None:
        original(circuit, attempt, *args)
        self._index_sent(attempt)

    def _index_sent(self, attempt: Call) -> None:
        """Add an attempt to ``_sent`` if it has left, which it may do during its start or later."""
        if attempt.number and attempt in self._by_attempt:
            self._sent[attempt.circuit.id, attempt.number] = self._by_attempt[attempt]

    # -- the callee -------------------------------------------------------------------------------

    def _on_task(self, event: RemoteTaskEvent) -> None:
        if event.outcome:
            self._end_task(event)
        else:
            self._start_task(event)

    def _start_task(self, event: RemoteTaskEvent) -> None:
        assert isinstance(event.task, Task)
        host = running_host()
        if host is None:  # a fixture's thread is not part of the run
            return
        call = self._sent.pop((event.task.circuit.id, event.task.number), None)
        if call is None:
            return
        IS_IN_REMOTE_TASK.set(True)
        caller = call.event.host
        call.event.server = host
        task = RemoteTask(event.method, start=len(self._nemesis.activity))
        self._running[event.task] = (call, task)
        if self._nemesis.records_senders:
            self.tasks.append(task)
        self._failures.add(TaskAttempt(_name_of(event), call.event.remote_number))
        arguments = ", ".join(format_arguments((), event.arguments))
        key = readable(repr(event.key))
        self._note(call, "start", f"starts {event.method}({arguments}) at {key} for {caller}")
        # The calls of a method from one line are equal, whatever their keys.
        line = call.event.line
        place = "" if line is None else f" in {line}"
        sender = Sender(call.program, crc32(place.encode()), place, is_task=False)
        self._nemesis.on_remote_start(event.method, caller, sender)

    def _end_task(self, event: RemoteTaskEvent) -> None:
        if event.task not in self._running:
            return
        call, task = self._running.pop(event.task)
        is_cancelled = event.outcome == "cancelled"
        error = None if event.error is None or _is_result(event.error) else event.error
        self._failures.add(TaskAttempt(_name_of(event), call.event.remote_number, True, is_cancelled, error))
        name = f"{event.method} at {readable(repr(event.key))} for {call.event.host}"
        if is_cancelled:
            self._note(call, "end", f"{name} is cancelled{_bracketed_line(sys.exception())}")
            return
        ending = "returns"
        if event.error is not None:
            leaf = only_leaf(event.error)
            ending = f"raises {describe_error(leaf)}{_bracketed_line(leaf)}"
        self._note(call, "end", f"{name} {ending}")
        if running_host() is not None:
            task.end = len(self._nemesis.activity)
            self._nemesis.on_remote_end(event.method, call.event.host)

    def _note(self, call: _OpenCall, stage: str, text: str) -> None:
        """Add a step of a call, unless a killed process unwinds or the test has ended."""
        host = running_host()
        if host is not None and current_timeline() is not None:
            number = call.event.remote_number
            self._timeline.note(
                host, text, RemoteCallEvent, stage=stage, number=number, objects=(call.instance,)
            )


def _format_call(
    key: str, verb: str, args: Sequence[object], kwargs: Mapping[str, object], limit: int
) -> str:
    return f"at({readable(repr(key))}).{verb}({', '.join(format_arguments(args, kwargs, limit))})"


def _name_of(event: RemoteTaskEvent) -> str:
    return f"the remote method {event.method}"


def _is_result(error: BaseException) -> bool:
    """Return whether a method has done its work although it has raised ``error``.

    Unlike the exception of a job, it reaches a caller. So a test may provoke it in each call, to check that.
    """
    leaf = only_leaf(error)
    if isinstance(leaf, Rejected):
        return not isinstance(leaf, Unavailable)
    frames = [frame for frame, _ in walk_tb(leaf.__traceback__)]
    is_of_system_call = isinstance(leaf, OSError) and leaf.errno is not None
    is_raised_by_hand = bool(frames) and is_own(frames[-1]) and not is_of_system_call
    return is_raised_by_hand or is_bug(leaf)  # ``World.report_bug`` has handled a bug


def _describe_exception(error: BaseException) -> str:
    """Return the outcome of a call that has raised ``error``."""
    if isinstance(error, Exception) and running_host() is not None:
        return f"raised {describe_error(error)}".removesuffix(": ")
    is_cancelled = isinstance(error, trio.Cancelled | asyncio.CancelledError) and running_host() is not None
    return "was cancelled" if is_cancelled else "was interrupted"


def _describe_items(call: _OpenCall) -> str:
    if call.item_count > 1:
        return f"{call.item_count:,} items up to {call.last_item}"
    return f"the item {call.last_item}" if call.item_count else "no item"


def _bracketed_line(error: BaseException | None) -> str:
    """Return the innermost line of the user's own code in a traceback, as in "  [app.py:7]", or ""."""
    text = ""
    for frame, number in walk_tb(None if error is None else error.__traceback__):
        if is_own(frame):
            text = f"  [{location_of(SourceLine(frame.f_code.co_filename, number, frame.f_code.co_name))}]"
    return text
