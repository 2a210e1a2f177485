"""Trio's cancellation for asyncio tasks: repeat a cancellation until it takes effect, and shield a cleanup.

asyncio has no public way to learn what a task waits for. This module is the only one that reads its private
attributes. If one is missing, the task is still cancelled every ``PAUSE_SECONDS``. A program that has
imported AnyIO is cancelled through AnyIO's cancel scopes, so that its shields and task groups work.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from math import inf
from typing import Any, Final
from weakref import WeakValueDictionary

from ...common.optional_libraries import is_too_old, require_recent

#: The number of consecutive suspensions at which a task is cancelled before a pause. A timer alone would
#: always miss the short wait of a loop that suppresses the cancellation of its long wait.
CANCELLATIONS_PER_BURST: Final = 16
#: The pause, in seconds. Without it, a task that waits again after each cancellation would occupy the CPU.
PAUSE_SECONDS: Final = 0.05

#: Act as if AnyIO were not imported. A campaign sets this, so that a seed gives the same run under pytest.
IGNORES_ANYIO: Final = ContextVar("ignores_anyio", default=False)


class UncancellableFuture(asyncio.Future[bool]):
    """A task that is cancelled while it awaits this future gets ``CancelledError`` once that is done."""

    def cancel(self, msg: Any = None) -> bool:
        return False


class _Scan:
    """The relations between all tasks of the running loop. It is valid until one of them runs."""

    def __init__(self) -> None:
        self._tasks = {id(task): task for task in asyncio.all_tasks()}
        # The future of ``wait_for`` or a ``TaskGroup`` does not name its tasks, but their callbacks name it.
        self._tasks_by_waiter = defaultdict[object, list[asyncio.Task[Any]]](list)
        for task in self._tasks.values():
            for callback, _ in getattr(task, "_callbacks", None) or ():
                self._tasks_by_waiter[_waiter_of(callback)].append(task)

    def children(self, task: asyncio.Task[Any]) -> list[asyncio.Task[Any]]:
        """Return the tasks that a task awaits: directly, or in ``gather``, ``wait_for`` or ``TaskGroup``."""
        future = awaited_future(task)
        if future is None:
            return []
        # The future of ``gather`` lists its tasks in ``_children``. Any other future may be a task itself.
        awaited = [*getattr(future, "_children", [future]), *self._tasks_by_waiter[future]]
        return [child for child in awaited if isinstance(child, asyncio.Task)]

    def anyio_tree(self, task: asyncio.Task[Any]) -> list[tuple[asyncio.Task[Any], Any]]:
        """Return a task and those of its AnyIO groups, at any depth, each with its ``anyio.TaskInfo``."""
        by_id, by_parent_id = self._anyio_infos
        infos = [by_id[id(task)]]
        for info in infos:
            infos.extend(by_parent_id[info.id])
        return [(self._tasks[info.id], info) for info in infos]

    @cached_property
    def _anyio_infos(self) -> tuple[dict[int, Any], dict[int, list[Any]]]:
        by_id = {info.id: info for info in sys.modules["anyio"].get_running_tasks()}
        by_parent_id = defaultdict(list)
        for info in by_id.values():
            by_parent_id[info.parent_id].append(info)
        return by_id, by_parent_id


class _Scanner:
    """Passes one ``_Scan`` to all callbacks that are due, because a lost lease cancels thousands of tasks."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._due: deque[Callable[[_Scan], None]] = deque()
        self._repeated: dict[Callable[[_Scan], None], None] = {}  # an ordered set
        #: The cancellations that have started and not stopped, by task, except those that AnyIO delivers.
        self.started: dict[asyncio.Task[Any], set[RepeatedCancellation]] = {}
        #: The AnyIO scopes that are cancelled only until their task has left its shields.
        self.deferred: set[object] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def call_soon(self, callback: Callable[[_Scan], None]) -> None:
        """Call back before the tasks that are woken from now on. During a scan, use that scan."""
        self._due.append(callback)
        if self._task is None or self._task.done():
            # AnyIO lists its tasks only for another task. The loop's task factory might start that eagerly.
            self._task = asyncio.Task(self._scan(), loop=self._loop, name="tercet: scan")

    def repeat(self, callback: Callable[[_Scan], None]) -> None:
        """Call back soon, and then every ``PAUSE_SECONDS``, until ``discard``."""
        self.call_soon(callback)
        self._repeated[callback] = None
        if self._timer is None:
            self._timer = self._loop.call_later(PAUSE_SECONDS, self._end_pause)

    def discard(self, callback: Callable[[_Scan], None]) -> None:
        self._repeated.pop(callback, None)

    def _end_pause(self) -> None:
        self._timer = None
        for callback in list(self._repeated):
            self.repeat(callback)

    async def _scan(self) -> None:
        scan = _Scan()
        while self._due:
            self._due.popleft()(scan)


#: By the ID of their loop. Cancellations keep them alive, so that a closed loop can be collected.
_SCANNERS: Final = WeakValueDictionary[int, _Scanner]()


class RepeatedCancellation:
    """Cancels a task at every suspension, from ``start`` until ``stop`` or the end of the task.

    All its cancellations together add 1 to the task's count of requests, until ``stop``.

    It works in bursts. Every ``PAUSE_SECONDS``, a burst cancels the task at up to ``CANCELLATIONS_PER_BURST``
    consecutive suspensions. It also starts a cancellation like this one for each child, which is a task that
    this task waits for.

    Attributes:
        has_cancelled: The task was cancelled at least once.
    """

    def __init__(self, task: asyncio.Task[Any]) -> None:
        """Record the task's present cancellation requests, which belong to other code."""
        self.has_cancelled = False
        self._task = task
        #: The task's count of cancellation requests now, and just before this object first cancels it.
        self._count_at_creation = task.cancelling()
        self._count_before_cancelling = self._count_at_creation
        self._message = f"cancelled by Tercet ({id(self):x})"
        self._is_started = False
        self._is_stopped = False
        self._cancellations_left_in_burst = CANCELLATIONS_PER_BURST
        self._scanner = _SCANNERS.setdefault(id(task.get_loop()), _Scanner(task.get_loop()))
        self._anyio: Any = None  # the module, if the task may have AnyIO task groups
        #: ``_after_step`` is scheduled, or is a callback of ``_watched_future``.
        self._is_after_step_pending = False
        self._watched_future: asyncio.Future[Any] | None = None
        #: The children that have a cancellation, and theirs. All those cancellations share this set.
        self._descendants: set[asyncio.Task[Any]] = set()

    def start(self) -> None:
        """Begin, unless that has happened or ``stop`` was called. The task must not be the caller."""
        if not self._is_started and not self._is_stopped:
            self._is_started = True
            self._scanner.started.setdefault(self._task, set()).add(self)
            self._repeat()

    def cancel_once(self) -> None:
        """Cancel the task as a ``TaskGroup`` would, so that its cleanup can wait."""
        self._task.cancel()

    def cancel_again_if_dropped(self) -> None:
        """Repeat ``cancel_once`` for code that has dropped it, as ``wait_for`` can on Python 3.11."""
        self._scanner.call_soon(lambda scan: self._cancel_each(_dropped_cancellations(self._task, scan)))

    def _cancel_each(self, tasks: list[asyncio.Task[Any]]) -> None:
        for task in _sorted_by_name(tasks):
            if task is self._task:
                self.cancel_once()
            else:
                task.cancel()

    def stop(self, _: object = None) -> None:
        """Cancel the task no more. The tasks that it has awaited are still cancelled until they end."""
        if self._is_stopped:
            return
        self._is_stopped = True
        self._scanner.discard(self._on_scan)
        if self._is_started:
            started = self._scanner.started
            started[self._task].remove(self)
            if not started[self._task]:
                del started[self._task]
        if self.has_cancelled and self._task.cancelling() > self._count_at_creation:
            self._task.uncancel()

    def is_shielded(self) -> bool:
        """In the task: return whether a shield keeps the cancellation from it."""
        return False

    def has_other_cause(self, error: asyncio.CancelledError) -> bool:
        """After ``stop``: return whether other code has also cancelled the task, and expects ``error``."""
        request_count = self._task.cancelling()
        if request_count <= self._count_at_creation:
            return False  # ``stop`` has withdrawn this object's request, and no other one was added
        if not self.has_cancelled or request_count > self._count_before_cancelling:
            return True  # the other request is the only one, or came after this object's first
        # The other request came first, and may be obsolete: before Python 3.13, a ``TaskGroup`` whose child
        # fails leaves its request in the count. A request that is still in effect has raised an error too.
        return self._contains_foreign_cancellation(error)

    def _contains_foreign_cancellation(self, error: BaseException) -> bool:
        """Return whether ``error`` or its chain of contexts has a cancellation by other code."""
        chained_error: BaseException | None = error
        while chained_error is not None:
            if isinstance(chained_error, asyncio.CancelledError) and not self._is_own(chained_error):
                return True
            chained_error = chained_error.__context__
        return False

    def _is_own(self, error: asyncio.CancelledError) -> bool:
        return error.args == (self._message,)

    def _repeat(self) -> None:
        self._scanner.repeat(self._on_scan)

    def _on_scan(self, scan: _Scan) -> None:
        if self._task.done():
            self.stop()
        elif not self._is_stopped:
            self._begin_burst(scan)

    def _begin_burst(self, scan: _Scan) -> None:
        """Cancel the task at its next suspensions, and its children, even if it has not run meanwhile."""
        # Stop waiting for the future of the last burst. This one looks up what the task awaits now.
        if self._watched_future is not None and self._watched_future.remove_done_callback(self._after_step):
            self._is_after_step_pending = False
        self._cancellations_left_in_burst = CANCELLATIONS_PER_BURST
        # In an AnyIO group of this task, a ``gather`` would abandon its tasks before the next scan.
        parents = [task for task, _ in scan.anyio_tree(self._task)] if self._anyio else [self._task]
        children = [child for parent in parents for child in scan.children(parent)]
        self._cancel_and_await_step()
        self._cancel_children(children)

    def _cancel_children(self, children: list[asyncio.Task[Any]]) -> None:
        # A child can miss its one cancellation. A ``TaskGroup`` would then wait for it without a limit, and
        # ``gather`` would leave it running.
        for child in _sorted_by_name(children):
            if child not in self._descendants:
                self._descendants.add(child)
                cancellation = RepeatedCancellation(child)
                cancellation._descendants = self._descendants
                cancellation._anyio = self._anyio
                cancellation.start()
                child.add_done_callback(cancellation.stop)

    def _cancel_and_await_step(self) -> None:
        """Cancel the task, and call ``_after_step`` once the task has run again."""
        self._cancellations_left_in_burst -= 1
        self._cancel()
        if not self._is_after_step_pending:
            self._is_after_step_pending = True
            self._watched_future = call_after_step(self._task, self._after_step)

    def _after_step(self, _: object = None) -> None:
        """Continue the burst after the task has run and suspended again."""
        self._is_after_step_pending = False
        if self._cancellations_left_in_burst > 0 and not self._is_stopped and not self._task.done():
            self._cancel_and_await_step()

    def _cancel(self) -> None:
        """Cancel the task once. Only the first cancellation stays in its count of requests."""
        task = self._task
        has_undelivered_cancellation = getattr(task, "_must_cancel", False)
        if has_undelivered_cancellation:
            return  # a second request would replace the message by which AnyIO recognizes its own
        is_already_counted = self.has_cancelled and task.cancelling() > self._count_at_creation
        if not self.has_cancelled:
            self.has_cancelled = True
            self._count_before_cancelling = task.cancelling()
        task.cancel(self._message)
        if is_already_counted:
            task.uncancel()


class _AnyioCancellation(RepeatedCancellation):
    """An AnyIO cancel scope around the current task, from its creation until ``stop``.

    AnyIO cancels that task and the tasks of its own groups. The asyncio tasks that those await are children.
    """

    def __init__(self, task: asyncio.Task[Any], anyio: Any) -> None:
        """Enter the cancel scopes. ``task`` must be the caller."""
        self._exit_stopped_scopes()
        super().__init__(task)
        self._has_exited = False
        self._anyio = anyio
        self._cancel_scope = anyio.CancelScope().__enter__()
        #: It becomes a shield if the cancellation must end while the scopes cannot be exited.
        self._inner_scope = anyio.CancelScope().__enter__()
        self._abandoned: list[_AnyioCancellation] = []  # inner ones that have left such a shield
        self._enclosing = _INNERMOST_CANCELLATION.get()
        _INNERMOST_CANCELLATION.set(self)

    def start(self) -> None:
        """Cancel the scope. AnyIO then repeats the cancellation, and respects shields."""
        if self.has_cancelled or self._is_stopped or self._task.done():
            return
        self.has_cancelled = True
        self._count_before_cancelling = self._task.cancelling()
        # This comes first, so that the scan runs while the cancelled tasks still await their children.
        self._scanner.repeat(self._on_scan)
        self._scanner.deferred.discard(self._cancel_scope)
        self._cancel_scope.cancel()
        for abandoned in self._abandoned:
            abandoned._update_shield()

    def cancel_once(self) -> None:
        """Wait until the task has left its shields, which ``task.cancel`` would ignore."""
        scope = self._cancel_scope
        if not self._is_in_shield():
            self._task.cancel()  # an AnyIO group passes that on, and respects the shields of its tasks
        elif self._abandoned or not hasattr(scope, "_cancel_handle"):
            self.start()  # the task cannot leave that shield, or this AnyIO's scopes cannot be reset
        elif not scope.cancel_called:
            self._scanner.deferred.add(scope)
            call_after_step(self._task, self._cancel_unless_shielded)
            scope.cancel()  # a worker thread may poll ``anyio.from_thread.check_cancelled``

    def _cancel_unless_shielded(self, _: object = None) -> None:
        """Replace the scope's cancellation, which would also reach the cleanup, before AnyIO delivers it."""
        scope = self._cancel_scope
        if scope not in self._scanner.deferred:
            return  # ``start`` has made it last
        if self._is_in_shield() and not self._task.done():
            call_after_step(self._task, self._cancel_unless_shielded)
            return
        self._scanner.deferred.remove(scope)
        if scope._cancel_handle is not None:
            scope._cancel_handle.cancel()
        scope._cancel_handle = None
        scope._cancel_called = False  # AnyIO has no public way to withdraw a cancellation
        # If ``check_cancelled`` has raised its error, which names the scope, the cleanup has already begun.
        if not any(f"{id(scope):x}" in str(error) for error in _handled_cancellations(self._task)):
            self._task.cancel()

    def stop(self, _: object = None) -> None:
        """Also exit the cancel scopes. If the caller cannot, they remain, and cancel nothing."""
        if self._is_stopped:
            return
        self._is_stopped = True
        if self._task.get_loop().is_closed():  # the garbage collector closes the task
            return
        self._scanner.discard(self._on_scan)
        self._exit_stopped_scopes()
        for abandoned in self._abandoned:
            abandoned._update_shield()
        if not self._has_exited and self.has_cancelled:
            for enclosing in self._active_enclosing():
                enclosing._abandoned = [inner for inner in enclosing._abandoned if not inner._has_exited]
                enclosing._abandoned.append(self)
            self._update_shield()
            while self._task.cancelling() > self._count_at_creation:
                self._task.uncancel()

    def _active_enclosing(self) -> Iterator[_AnyioCancellation]:
        enclosing = self._enclosing
        while enclosing is not None:
            if not enclosing._is_stopped:
                yield enclosing
            enclosing = enclosing._enclosing

    def _update_shield(self) -> None:
        # The shield would also keep the loss of an outer lock from the task.
        self._inner_scope.shield = not any(enclosing.has_cancelled for enclosing in self._active_enclosing())

    def is_shielded(self) -> bool:
        return self.has_cancelled and self._anyio.current_effective_deadline() > -inf

    def _is_in_shield(self) -> bool:
        scopes = [self._inner_scope]
        for scope in scopes:  # AnyIO has no public way to list the scopes of another task
            scopes.extend(getattr(scope, "_child_scopes", ()))
        return any(
            scope.shield and getattr(scope, "_host_task", self._task) is self._task for scope in scopes
        )

    def has_other_cause(self, error: asyncio.CancelledError) -> bool:
        return self._anyio.current_effective_deadline() == -inf or super().has_other_cause(error)

    @staticmethod
    def _exit_stopped_scopes() -> None:
        """Exit the current task's innermost scopes whose blocks have ended.

        A block cannot do so itself if it ends before an inner one, as with hand-over-hand locking, or in
        another task, as in an abandoned generator.
        """
        while (innermost := _INNERMOST_CANCELLATION.get()) and innermost._is_stopped:
            try:
                innermost._inner_scope.__exit__(None, None, None)
            except RuntimeError:  # it belongs to another task, or contains a scope of the program
                return
            innermost._cancel_scope.__exit__(None, None, None)
            innermost._has_exited = True
            _INNERMOST_CANCELLATION.set(innermost._enclosing)

    def _is_own(self, error: asyncio.CancelledError) -> bool:
        """Return whether ``error`` comes from AnyIO, whose cancelled scopes catch no other cancellation."""
        scope = self._anyio.CancelScope(shield=True).__enter__()
        scope.cancel()
        without_context = asyncio.CancelledError(*error.args)
        return bool(scope.__exit__(asyncio.CancelledError, without_context, None))

    def _begin_burst(self, scan: _Scan) -> None:
        """Cancel the children of the tasks that AnyIO cancels."""
        parents = [task for task, info in scan.anyio_tree(self._task) if info.has_pending_cancellation()]
        self._cancel_children([child for parent in parents for child in scan.children(parent)])


class _WholeTaskCancellation(_AnyioCancellation):
    """One for a scope that encloses a whole task. Unlike a block, most such tasks never need one."""

    def __init__(self, task: asyncio.Task[Any], scope: Any) -> None:
        RepeatedCancellation.__init__(self, task)
        self._anyio = _imported_anyio()
        self._cancel_scope = self._inner_scope = scope
        self._has_exited = True  # the task exits the scope itself
        self._abandoned = []
        self._enclosing = None


def new_task_scope() -> Any:
    """In a task, if ``uses_anyio``: return a cancel scope that it must enter, for ``cancellation_of``."""
    return sys.modules["anyio"].CancelScope()


def cancellation_of(task: asyncio.Task[Any], scope: Any) -> RepeatedCancellation:
    """Return a cancellation for another task, given its ``new_task_scope`` or None."""
    return RepeatedCancellation(task) if scope is None else _WholeTaskCancellation(task, scope)


_INNERMOST_CANCELLATION: Final = ContextVar[_AnyioCancellation | None]("innermost_cancellation", default=None)


def open_cancellation() -> RepeatedCancellation:
    """Return a cancellation for the code that the current task runs from now until it calls ``stop``."""
    task = asyncio.current_task()
    assert task is not None
    anyio = _imported_anyio()
    # A task may import an old AnyIO after ``require_recent_anyio``. An error here would leave a lock held.
    if anyio is None or is_too_old("anyio"):
        return RepeatedCancellation(task)
    return _AnyioCancellation(task, anyio)


def uses_anyio() -> bool:
    """Return whether tasks may have AnyIO's cancel scopes."""
    return _imported_anyio() is not None


def require_recent_anyio() -> None:
    """Raise ``ImportError`` if the program has imported an AnyIO whose scopes cannot end a lost block."""
    if _imported_anyio() is not None:
        require_recent("anyio")


def is_cancellation_due(task: asyncio.Task[Any]) -> bool:
    """In a task: return whether its next wait is going to be cancelled."""
    if task.cancelling():
        scanner = _SCANNERS.get(id(task.get_loop()))
        if getattr(task, "_must_cancel", False) or (scanner is not None and task in scanner.started):
            return True
    return anyio_seconds_left() <= 0


def anyio_seconds_left() -> float:
    """Return the time until an AnyIO scope cancels the current task: ``inf`` if none will."""
    anyio = _imported_anyio()
    deadline: float = inf if anyio is None else anyio.current_effective_deadline()
    return inf if deadline == inf else deadline - asyncio.get_running_loop().time()


@contextmanager
def shield_from_anyio() -> Iterator[None]:
    """Keep AnyIO's cancel scopes from cancelling the current task, which they do in every loop iteration."""
    loop = asyncio._get_running_loop()
    task = None if loop is None else asyncio.current_task(loop)
    anyio = _imported_anyio()
    if task is None or anyio is None:
        yield
        return
    shield = anyio.CancelScope(shield=True)
    shield.__enter__()
    try:
        yield
    finally:
        # Exit the shield only in its own task. AnyIO would raise elsewhere, which is the case when the
        # garbage collector closes the task of a closed loop.
        if asyncio._get_running_loop() is loop and asyncio.current_task(loop) is task:
            shield.__exit__(None, None, None)


def _imported_anyio() -> Any:
    """Return the module ``anyio``, or None if the program has not imported it."""
    anyio = sys.modules.get("anyio")
    is_complete = anyio is not None and hasattr(anyio, "CancelScope")  # another thread may be importing it
    return anyio if is_complete and not IGNORES_ANYIO.get() else None


def awaited_future(task: asyncio.Task[Any]) -> asyncio.Future[Any] | None:
    """Return the future that a suspended task awaits, or None if the task is about to run."""
    return getattr(task, "_fut_waiter", None)


def call_after_step(task: asyncio.Task[Any], callback: Callable[..., None]) -> asyncio.Future[Any] | None:
    """Call back right after the task's next step, whose own callback is older. Return what it awaits."""
    future = awaited_future(task)
    if future is None:
        task.get_loop().call_soon(callback)
    else:
        future.add_done_callback(callback)
    return future


def _dropped_cancellations(task: asyncio.Task[Any], scan: _Scan) -> list[asyncio.Task[Any]]:
    """Return those of a cancelled task and its cancelled descendants that are not in their cleanup."""
    children = [child for child in scan.children(task) if child.cancelling() and not child.done()]
    if children:
        return [dropped for child in children for dropped in _dropped_cancellations(child, scan)]
    return [] if any(_handled_cancellations(task)) else [task]


def _handled_cancellations(task: asyncio.Task[Any]) -> Iterator[asyncio.CancelledError]:
    # A coroutine that is suspended in ``except``, ``finally`` or ``__aexit__`` refers to the exception.
    coroutine: object = task.get_coro()
    while coroutine is not None:
        yield from (each for each in gc.get_referents(coroutine) if isinstance(each, asyncio.CancelledError))
        coroutine = getattr(coroutine, "cr_await", None)


def _sorted_by_name(tasks: list[asyncio.Task[Any]]) -> list[asyncio.Task[Any]]:
    """Sort tasks, Task-9 before Task-10. ``all_tasks`` is ordered by address, which no run can replay."""
    return sorted(tasks, key=lambda task: (len(task.get_name()), task.get_name()))


def _waiter_of(callback: object) -> object:
    """Return the future of the ``wait_for`` or ``TaskGroup`` that a task's callback belongs to, or None."""
    if isinstance(callback, partial):  # ``wait_for`` runs its argument in a task only on Python 3.11
        return callback.args[0] if callback.func is getattr(asyncio.tasks, "_release_waiter", None) else None
    group = getattr(callback, "__self__", None)
    return getattr(group, "_on_completed_fut", None) if isinstance(group, asyncio.TaskGroup) else None
