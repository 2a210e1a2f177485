"""The handle of a served key."""

from __future__ import annotations

from functools import partial
from math import inf

import trio

from tercet.core.remote.keys import Address
from tercet.net.common.task_events import CURRENT_TASK, Reason

from ..holding.handle import LockHandle
from ..holding.lease import Lease
from ..holding.loss import Cause
from ..recipes.spread.claim import Run
from .driver import EndpointDriver
from .hosting import Instance, MethodRunner


class InstanceCalls:
    """The calls of an instance with a key. Create this in the task that enters its ``serve``."""

    def __init__(
        self, driver: EndpointDriver, host: MethodRunner, instance: Instance, held: LockHandle | None,
        grace: float,
    ) -> None:  # fmt: skip
        is_in_task_of_held = isinstance(held, Run) and held.task == CURRENT_TASK.get()
        self.is_in_asyncio_task = is_in_task_of_held and not trio.lowlevel.in_trio_run()
        self._driver = driver
        self._host = host
        self._instance = instance
        self._grace = grace
        self._grace_ends_at = inf

    def end_calls(self) -> None:
        """Cancel the calls, because the key is lost. The cleanup of the body may be slow."""
        self._driver.loop.from_client(partial(self._host.on_loss, self._instance))

    def drain(self) -> bool:
        """Take no new calls. Return whether unfinished ones still have grace. Thread-safe."""
        if not self._grace:
            return False
        now = self._driver.now()
        self._grace_ends_at = min(self._grace_ends_at, now + self._grace)
        self._instance.is_open = False
        return self._instance.is_busy(self._driver.endpoint) and now < self._grace_ends_at


class InstanceHandle(LockHandle):
    """One tenure of a key by an instance of this client. Its ``revision`` is 0 until it has the row.

    Args:
        held: That of the ``serve``, which is then the parent and has the lease.
        calls: None if the instance has no key, so that it survives a loss.
    """

    def __init__(
        self,
        address: Address,
        lease: Lease,
        held: LockHandle | None = None,
        calls: InstanceCalls | None = None,
    ) -> None:
        super().__init__(address.row(), 0, lease, parent=held)
        self.address = address
        self._calls = calls

    @property
    def lost(self) -> bool:
        # Not yet with a parent that was only cancelled; see ``lose``.
        return self.has_ended or self.cause is not None or self.lease.lost

    def lose(self, cause: Cause) -> None:
        # A cancelled task of ``spread`` has its key until it ends, and cancels a ``serve`` inside it. On
        # asyncio, a loss would also interrupt the cleanup, which may write.
        is_cancelled_by_task = isinstance(cause, Reason) and self._calls and self._calls.is_in_asyncio_task
        if self.cause is None and not self.has_ended and not is_cancelled_by_task:
            super().lose(cause)
            if self._calls is not None:
                self._calls.end_calls()

    def drain(self) -> bool:
        is_busy = self._calls is not None and self._calls.drain()
        return super().drain() or is_busy
