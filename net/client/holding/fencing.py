"""The rule that a write must name its fence inside a block.

A *block* is whatever gives the application a ``held``: the body of ``lock``, ``semaphore``, ``campaign`` or
``Queue.take``, a task of ``spread`` or ``work``, or a ``serve`` with a key. A context variable detects a
write that omits it.

The variable never supplies a handle. It cannot know which of several nested blocks protects a write, or
whether a task that has inherited it works for the block. Tercet's own writes use ``RpcClient``, and are
therefore not checked.
"""

from __future__ import annotations

import os
from contextvars import ContextVar
from enum import Enum
from typing import Final, Protocol, TypeVar

Handle = TypeVar("Handle", covariant=True)  # a ``LockHandle``, whose module imports this one


class _HandleOrProxy(Protocol[Handle]):
    @property
    def plain_handle(self) -> Handle: ...


class Unfenced(Enum):
    """The ``held`` of a write that may apply even after another client has taken over.

    A write without ``held`` raises ``TypeError`` inside the body of ``lock``, ``semaphore``, ``campaign`` or
    ``Queue.take``, in a task of ``spread`` or ``work``, and in the body and the remote methods of a ``serve``
    with a key. Pass this value if a late write does no harm, or if the handle cannot protect it. Outside
    these blocks, it has no effect.

    Which writes are checked:
        The writes are ``put``, ``delete``, ``Queue.put``, a command, and a ``txn`` or ``transaction`` that
        changes something. A ``serve`` with a key counts too, unless only other such blocks of ``serve``
        enclose it. ``held=None`` counts as an omission.

        The check covers every client, even one of another cluster, and a shielded cleanup after a loss. Until
        the block ends, it also covers the tasks and threads that have inherited its context variables, as
        with a nursery or ``asyncio.to_thread``. So a shared task that was started in the block needs this
        value.

        It does not cover other tasks, threads, processes or simulated hosts, or a call by name. The body of
        ``spread``, ``work``, a lease, a barrier, a registration, a named subscription or a ``serve`` without
        a key is checked only if another block encloses it.

    Example::

        async with db.lock("backup") as held:
            await db.put("backup/last-attempt", "n1", held=tercet.UNFENCED)
            await db.put("backup/result", "complete", held=held)
    """

    UNFENCED = "UNFENCED"

    def __repr__(self) -> str:
        return "tercet.UNFENCED"


UNFENCED: Final = Unfenced.UNFENCED

#: The blocks that the current task or thread has entered or inherited, outermost first. Some may have ended.
BLOCKS: Final = ContextVar[tuple["Block", ...]]("blocks", default=())

_REMEDIES: Final = (
    "Pass held=held, so that the cluster rejects the write after a takeover, or held=tercet.UNFENCED if it"
    " may apply even then"
)
JOB_REMEDIES: Final = (
    "Pass held=held to a command of the job's state machine, so that the cluster rejects it after a takeover."
    " Any other write, and a command after the task has deleted its job, needs held=tercet.UNFENCED"
)


class Block:
    """One execution of a block, as a context manager.

    Its end sets a flag, and does not reset ``BLOCKS``. It thus also reaches the tasks that have inherited the
    block, and may happen in another task or thread.

    Attributes:
        name: The words for the block in a message, such as "the block of lock 'report'".
        remedies: The sentences on how to correct a write.
    """

    def __init__(self, name: str, remedies: str = _REMEDIES) -> None:
        self.name = name
        self.remedies = remedies
        self._pid = os.getpid()  # a process pool may fork its workers inside a block
        self._has_ended = False

    @property
    def is_open(self) -> bool:
        return not self._has_ended and self._pid == os.getpid()

    def begin(self) -> None:
        """Check the writes of the current task or thread, and of those that inherit its context."""
        enclosing = [block for block in BLOCKS.get() if block.is_open]
        BLOCKS.set((*enclosing, self))

    def end(self) -> None:
        self._has_ended = True

    def __enter__(self) -> None:
        self.begin()

    def __exit__(self, *_: object) -> None:
        self.end()


def handle_of(held: _HandleOrProxy[Handle] | Unfenced | None) -> Handle | None:
    """Return the handle that fences a request, or None if it is unfenced. Other types raise ``TypeError``."""
    if held is None or held is UNFENCED:
        return None
    if not hasattr(held, "plain_handle"):
        raise TypeError(
            f"held must be the handle of a lock, a leadership or a job, or tercet.UNFENCED, got {held!r}"
        )
    return held.plain_handle


def require_fence(held: _HandleOrProxy[Handle] | Unfenced | None, write: str) -> Handle | None:
    """Like ``handle_of``, but raise ``TypeError`` if ``held`` is None inside a block.

    Args:
        held: The caller's argument.
        write: The name of the method or command, for the message.
    """
    if held is None:
        for block in reversed(BLOCKS.get()):
            if block.is_open:
                raise TypeError(f"{write} has no `held`, but runs in {block.name}. {block.remedies}")
    return handle_of(held)
