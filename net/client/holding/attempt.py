"""The ``held`` of a job's task."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import NoReturn, TypeVar

from tercet.net.statemachine.calls.requests import ATTEMPT_PREFIX

from .handle import KeyFence, LockHandle
from .lease import Lease
from .loss import Cause

T = TypeVar("T")


@dataclass(slots=True)
class AttemptFence(KeyFence):
    """One attempt of a job of ``machine``. Its ``key`` names the job table, and is not stored."""

    machine: str

    def conditions(self) -> NoReturn:
        raise TypeError(
            f"the held of a job protects only commands of {self.machine}, and no keys: pass"
            " held=tercet.UNFENCED if the write may apply after a takeover"
        )


class Attempt(LockHandle):
    """One attempt of a job, which a task of ``Client.work`` receives as ``held``.

    A command that is called with it applies only while this attempt runs, and otherwise raises ``Conflict``.
    The command may delete the job, which stores a result and finishes the job atomically. That ends the
    attempt, but does not cancel the task. A write to a key or to another state machine cannot check the
    attempt, and raises ``TypeError``. Such a write needs ``held=tercet.UNFENCED``, and so does a command
    after the deletion.

    The end of an attempt:
        If another command deletes a running job, the attempt counts toward the worker's slots and the
        group's limit until its task has ended.

        If a command with this handle deletes, postpones or fails the job, the next job of its group may
        start. The task continues, and an error in it is only logged. The worker still runs at most ``slots``
        tasks, so the next job may wait for it.

        If the block ends normally and interrupts an attempt that has called a command with this handle, the
        retry has no backoff. An asyncio task that your code cancels is retried even if it suppresses the
        error and returns. Before Python 3.13, that requires that all tasks were cancelled together.

        In a simulated test, ``StateMachineError`` and built-in exceptions other than ``OSError`` fail the
        test. So does a job that fails in every attempt of a run without faults. To imitate an outage, raise
        ``ConnectionError`` or a class of your own.

    Outcomes:
        The metric ``tercet_job_attempts_total`` counts each attempt as one of these:

        - ``finished``: It has succeeded.
        - ``retried``: It has failed or was interrupted, and was not the last.
        - ``failed``: It has failed as the last one, or its own command has marked the job as failed.
        - ``postponed``: It has postponed its job.
        - ``cancelled``: Another command has deleted its job, or marked it as failed.

    The choice of a worker:
        Among the free workers, a job prefers, in this order:

        1. One that is not suspect. A suspect worker has two more consecutive failures than another one.
        2. One on another ``node`` than that which has just failed or postponed it.
        3. After a failure, one whose last attempt has not failed. After a postponement or a return, the one
           that has done neither for the longest time.
        4. The least busy one.

        A success clears a worker's count. If a worker succeeds after three or more consecutive failures,
        Tercet assumes that a shared outage has ended. It lowers the other workers' counts too.

        A postponement is neither a success nor a failure. A failure does not count if no other worker has
        the job's label, because the job may be at fault. Across restarts of a ``node``, each lease that has
        ended after a failed or interrupted attempt counts as one failure. The leader remembers the last 100
        such nodes. A retry that waits for a worker that is not suspect also delays the other retries of its
        group.

    Faults of a worker:
        A worker that loses its lease cancels its tasks, waits for them for at most ``ttl`` seconds, and
        joins again. A task that still runs reduces its slots. A worker that loses its permissions cancels
        its tasks too, and joins again when it has them back.

        If its only member is unfit, as with a stalled disk, that member stops renewing the lease after 4 to
        16 s. The jobs then move within a further ``ttl``.

        A worker that renews its lease, but cannot learn of its jobs, ends the lease after twice its ``ttl``.
        If a task is running, or only its reports fail, it waits for 60 times its ``ttl``, so that a stalled
        cluster cancels no task.

        A worker that cannot fetch a value within ``ttl`` seconds returns the jobs that it has not started.
        They lose no attempt. It then has no slots until a request succeeds.

        A worker joins only with a lease that has no keys and no worker of another table. If another user
        revokes or uses its new lease first, it joins with another one. The ID of an ended lease cannot be
        granted again until the leader has removed its worker.

    Workers with another class:
        A worker that could misread a job logs the reason, returns its unstarted jobs, and has no slots. It
        asks again every few seconds.

        If the active class has a new attribute or enum member, an older worker continues until it gets a job
        that uses it. It takes no jobs at all after a conversion, a changed type, renumbered enum members, or
        a new attribute of a record that is stored as an array. A value that cannot be converted fails only
        its job.

    Example::

        def convert(pages: list[str], held: tercet.Attempt) -> None:
            for page in pages:
                held.check()  # a thread cannot be cancelled, so it must ask
                print("attempt", held.attempt, "converts", page)

        async def task(name: str, pages: list[str], held: tercet.Attempt) -> None:
            await trio.to_thread.run_sync(convert, pages, held)

    Attributes:
        attempt: The number of this attempt, from 1.
        revision: The fencing token. It is higher than those of the table's earlier attempts.
    """

    def __init__(
        self, machine: str, field: str, token: int, attempt: int, lease: Lease,
        is_overdue: Callable[[], bool] = lambda: False,
    ) -> None:  # fmt: skip
        super().__init__(f"{machine}.{field}".encode(), token, lease)
        self.attempt = attempt
        self.machine = machine
        self.field = field
        self.cancel_scope.shield = True  # only a loss cancels the task, so that its threads stop too
        self.has_called_command = False  # and has got the reply
        self.has_timed_out = False  # as of its loss or its end
        self.is_overdue = is_overdue

    @property
    def lost(self) -> bool:
        """Whether the task was cancelled, for any reason, or has ended. Sends no request; thread-safe."""
        return super().lost or self.is_overdue()

    def exclusive_seconds(self) -> float:
        """Internal: return for how long the attempt certainly keeps its slot."""
        return self.lease.remaining

    @property
    def fence(self) -> AttemptFence:
        """Internal: the attempt itself fences a command, because no key represents it."""
        key = ATTEMPT_PREFIX + self.field.encode()
        return AttemptFence(key, self.revision, self.lease.id, self.lease.ttl, self.machine)

    def lose(self, cause: Cause) -> None:
        """Internal: cancel the task. Its threads stop too, and its return finishes no job."""
        super().lose(cause)
        self.end()

    def end(self) -> None:
        """Internal: make the handle lost. This does not cancel its task."""
        if not self.has_ended:
            self.has_timed_out = self.is_overdue()
        super().end()

    async def fenced_call(self, send: Callable[[], Awaitable[T]]) -> T:
        """Internal: call a command with this handle, on any thread."""
        reply = await send()
        self.has_called_command = True
        return reply
