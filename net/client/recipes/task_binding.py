"""Check the task of ``Client.spread`` or ``Client.work``, and bind its arguments, for Trio or asyncio."""

import inspect
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from trio.lowlevel import disable_ki_protection

from ...common.task_events import CURRENT_TASK
from ...common.turns import Party, Place, Turns
from ...values import hints
from ..holding.fencing import JOB_REMEDIES, Block

#: For each method that runs tasks: its parameters before the task, and the arguments that it adds.
_TASK_CONVENTIONS = {"spread": ("name, keys", ("key", "held")), "work": ("jobs", ("key", "value", "held"))}


class TaskNotAsync(TypeError):
    """A task of ``Client.spread`` has returned something that cannot be awaited."""


def bind_task(
    block: str, task: Callable[..., Any], arguments: tuple[object, ...], method: str = "spread"
) -> Callable[..., Any]:
    """Bind the first arguments of a task of a client's ``method``. Raise ``TypeError`` if they do not fit.

    Each call of the result runs the task as a ``Block``.
    """
    leading, added = _TASK_CONVENTIONS[method]
    usage = f"{method} calls `await task(*args, {', '.join(added)})`"
    if not callable(task):
        raise TypeError(f"{usage}, but the task in {method}({leading}, task, *args) is {task!r}")
    name = getattr(task, "__name__", "task")
    signature = hints.signature(task, follow_wrapped=False)
    try:
        signature.bind(*arguments, *added)
    except TypeError as error:
        count = len(arguments) + len(added)
        raise TypeError(f"{usage}, but {name}{signature} cannot take {count} arguments: {error}") from None

    if method == "work":
        new_block = partial(Block, f"the task of a job in {block}", JOB_REMEDIES)
    else:
        new_block = partial(Block, f"a task of spread {block!r}")

    async def call(key: object, *others: object) -> Any:
        CURRENT_TASK.set((block, str(key)))
        with new_block():
            # This check needs a call, because a lambda or a decorator may return a coroutine.
            running = task(*arguments, key, *others)
            if not inspect.isawaitable(running):
                kind = type(running).__name__
                raise TaskNotAsync(f"{usage}, but {name} returned {kind}: use `async def`, without `yield`")
            return await running

    return call


def pace_task(
    bound: Callable[..., Any], get_turns: Callable[[], Turns], check_cancelled: Callable[[], Awaitable[None]]
) -> Callable[..., Any]:
    """Let all calls of a result of ``bind_task`` share one party in the turns of their loop."""
    party = Party()

    @disable_ki_protection
    async def begin(arguments: tuple[object, ...]) -> Any:
        await check_cancelled()  # it may have lost its key or its job while it waited for this turn
        return await bound(*arguments)

    async def call(*arguments: object) -> Any:
        return await get_turns().pace(begin(arguments), Place(party))

    return call
