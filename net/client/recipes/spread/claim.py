"""A node's claim of a key, and the handles of the runs under it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from tercet.core.errors import Rejected
from tercet.net.common.task_events import Reason

from ...conflict import Conflict
from ...encoding import decode
from ...lease import Lease
from ..mutex import LockHandle


class _Cancellable(LockHandle):
    """A handle that is ``lost`` once it is cancelled, so that threads stop too."""

    def __init__(self, key: bytes, revision: int, lease: Lease) -> None:
        super().__init__(key, revision, lease)
        self.cancel_scope = trio.CancelScope()
        self.reason: Reason | None = None  # of the first cancellation

    @property
    def lost(self) -> bool:
        return self.reason is not None or self.lease.lost

    def cancel(self, reason: Reason) -> None:
        """Cancel the work under this handle."""
        self.reason = self.reason or reason
        self.cancel_scope.cancel()


class Claim(_Cancellable):
    """One acquisition of a key. Its node releases it once it is cancelled and its runs have ended."""

    def __init__(self, key: bytes, revision: int, lease: Lease) -> None:
        super().__init__(key, revision, lease)
        self.is_deleted = False
        self.is_slow_to_end = False
        #: The class name of the error for which the node declines the key. None: it does not.
        self.failure: str | None = None
        self.running: dict[Run, object] = {}  # each with the key that its task was given


class Run(_Cancellable):
    """The ``held`` of one run. It has the token of its claim, and tracks the calls that use it."""

    def __init__(self, claim: Claim) -> None:
        super().__init__(claim.key, claim.revision, claim.lease)
        self.claim = claim
        self.error: BaseException | None = None  # what the task has raised
        self._pending_calls: list[trio.Event] = []
        self._has_unknown_write = False
        self._has_ended = False
        self._shields_calls = False

    @property
    def lost(self) -> bool:
        return self._has_ended or self.reason is not None or self.claim.lost

    def exclusive_seconds(self) -> float:
        """Return the seconds for which no successor can start, unless this node releases the key."""
        return 0.0 if self.claim.is_deleted else self.lease.remaining

    @asynccontextmanager
    async def fenced_call(self) -> AsyncIterator[None]:
        """Track one attempt of a write. Raise ``Conflict`` if the run has ended."""
        await trio.lowlevel.checkpoint_if_cancelled()  # such a call is not sent, so its outcome is known
        if self._has_ended:  # a thread has outlived the run, and the next run may have the same token
            raise Conflict(f"{decode(self.key)!r} is no longer held by this task, which has ended")
        returned = trio.Event()
        self._pending_calls.append(returned)
        try:
            with trio.CancelScope(shield=self._shields_calls):
                yield
        except (Rejected, TypeError, ValueError):  # the last two are invalid arguments, which were not sent
            raise
        except BaseException:  # also a cancellation, which does not recall the request
            self._has_unknown_write = True
            raise
        finally:
            self._pending_calls.remove(returned)
            returned.set()

    async def cancel_after_calls(self, reason: Reason) -> None:
        """Cancel the run without interrupting a call, whose unknown outcome would end the whole claim."""
        # A task that writes continuously always has a pending call, so later calls are not awaited here.
        self._shields_calls = True
        for returned in self._pending_calls.copy():
            await returned.wait()
        self.cancel(reason)

    def end(self) -> None:
        """Reject further calls. If a write may still arrive, cancel the claim, whose release fences it."""
        self._has_ended = True
        if self._has_unknown_write or self._pending_calls:
            self.claim.cancel(Reason.UNKNOWN_WRITE)
