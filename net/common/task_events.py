"""What happens to the tasks of ``spread`` and ``work``, as values for logs, metrics and simulated runs."""

from __future__ import annotations

from contextvars import Context, ContextVar
from enum import StrEnum
from typing import Any, Final, Literal, NamedTuple

from .simulation_hook import SimulationHook

#: The name of the block and the key. It is set in each task, on Trio or asyncio, and inherited by its child
#: tasks. A search aims at their awaits, and a story follows their calls.
CURRENT_TASK: Final = ContextVar[tuple[str, str] | None]("current_task", default=None)
#: On the Trio thread of an asyncio client: the context of the asyncio task for which the current task works.
#: None: the program runs on Trio, so the current context is its own.
ASYNCIO_CONTEXT: Final = ContextVar[Context | None]("asyncio_context", default=None)


class Reason(StrEnum):
    """Why a task has ended, or a key has moved. docs/monitoring.md explains each value."""

    RETURNED = "returned"
    FAILED = "failed"
    UNKNOWN_WRITE = "unknown-write"
    REBALANCED = "rebalanced"
    LEFT = "left"
    LEASE_ENDED = "lease-ended"
    ACCESS_DENIED = "access-denied"
    CLAIM_DELETED = "claim-deleted"
    ROW_DELETED = "row-deleted"


class TaskAttempt(NamedTuple):
    """For a simulated test: one call of a task has begun or ended."""

    task: str  # the words for the task in a message, which all its attempts share
    token: int
    has_ended: bool = False
    is_interrupted: bool = False  # it was cancelled, or its ``held`` was lost
    error: BaseException | None = None
    is_overdue: bool = False  # it has exceeded the ``timeout`` of its worker


TASK_ATTEMPTS: Final = SimulationHook[TaskAttempt]()


class RemoteTaskEvent(NamedTuple):
    """For a simulated test: a remote method begins, or has ended. It is sent in the method's task."""

    task: object  # the same for both events
    method: str  # as in "Session.run"
    service: str
    key: str
    arguments: dict[str, Any]
    outcome: str = ""  # "" at the start; then "returned", "rejected", "failed" or "cancelled"
    error: BaseException | None = None


REMOTE_TASKS: Final = SimulationHook[RemoteTaskEvent]()


class TaskEvent(NamedTuple):
    """A task has started or ended on ``node``, or a key has moved to it."""

    kind: Literal["start", "end", "move"]
    block: str  # the name of the block, or of the job table
    node: str
    key: Any  # a listed key, or that of a row or a job
    token: int
    reason: Reason | None = None  # None for a start, and for a job's task that was cancelled
    previous_node: str | None = None  # only for a move
    errors: tuple[str, ...] = ()  # the class names of the exceptions, only for a failure
    attempt: int = 0  # of a job, from 1; 0 for a task of ``spread``

    @property
    def may_follow_lost_lease(self) -> bool:
        """Whether this node may be taking over from one that still runs the task."""
        if self.kind == "move":
            return self.reason is Reason.LEASE_ENDED
        return self.kind == "start" and self.attempt > 1

    def __str__(self) -> str:
        key = f"{self.key!r} in spread {self.block!r}"
        task = f"the task of {key}"
        if self.attempt:
            task = f"attempt {self.attempt} of job {self.key!r} in {self.block}"
        if self.kind == "start":
            return f"{task} starts on {self.node} with token {self.token}"
        if self.kind == "end":
            cause = f" with {', '.join(self.errors)}" if self.errors else ""
            return f"{task} has ended on {self.node}: {self.reason or 'cancelled'}{cause}"
        return f"{key} has moved from {self.previous_node} to {self.node}: {self.reason}"
