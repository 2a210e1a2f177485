"""Record every change of the prefix after the baseline in the plan, through a watch.

The guard of a transaction cannot detect that an absent key was created and deleted again (the ABA problem).
The watch can. It also shows what a transaction with an unknown outcome has done.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from tercet.core.errors import TercetError
from tercet.core.rpc_errors import RpcRejected
from tercet.net.client.rpc.client import RpcClient
from tercet.net.client.rpc.errors import ClusterRestored, RequestTimedOut
from tercet.net.client.rpc.watch import orders_requested_progress

from .plan import Plan
from .reader import OUTAGE_TIMEOUTS, Reader

PROGRESS_POLL_SECONDS: Final = 0.1
#: Without progress notifications, a watch that is silent for this long is assumed to have caught up.
SILENCE_SECONDS: Final = 1.0  # Fixed: etcd sends past events every 0.1 s.


class Tracker:
    """The watch. ``run`` must be running while another task calls the other methods.

    Those raise the ``TercetError`` that has ended the watch, such as ``Compacted``.
    """

    def __init__(
        self, client: RpcClient, reader: Reader, plan: Plan, *, baseline: int, preview_revision: int
    ) -> None:
        """Prepare a watch from the revision after ``baseline``. ``run`` opens it."""
        self._client = client
        self._reader = reader
        self._plan = plan
        self._preview_revision = preview_revision
        self._watch = client.watch(
            reader.start, range_end=reader.end, start_revision=baseline + 1, track_progress=True
        )
        self._received_through = baseline
        self._error: TercetError | None = None
        self._advanced = trio.Event()

    @property
    def revision(self) -> int:
        """The revision of the cluster whose state the plan has."""
        return max(self._received_through, self._preview_revision)

    async def run(self) -> None:
        """Update the plan until cancelled, or until the watch fails."""
        try:
            async with self._watch:
                async for batch in self._watch:
                    self._plan.add_events(batch.events, self._preview_revision)
                    reached_revision = self._watch.next_revision - 1
                    if reached_revision > self._received_through:
                        self._received_through = reached_revision
                        self._advanced.set()
        except TercetError as error:
            # Not raised here: that would cancel a transaction in flight, and lose its outcome.
            self._error = error
            self._advanced.set()

    async def wait_for(self, condition: Callable[[], bool], revision: int) -> None:
        """Wait for a condition that an event up to ``revision``, which is known to exist, will make true.

        Raise ``ClusterRestored`` if the watch reaches ``revision`` and the condition is still false.
        """
        while not condition():
            if self._received_through >= revision:
                raise ClusterRestored(f"the watch has missed a change up to revision {revision}")
            if not await self._wait_for_advance(OUTAGE_TIMEOUTS * self._client.request_timeout):
                raise RequestTimedOut("the watch on the prefix has stopped delivering changes")

    async def catch_up(self) -> None:
        """Wait until the watch has reached the current revision, or has been silent for a while.

        Old releases of etcd and its proxy cannot confirm that a watch has caught up. The writer therefore
        does not rely on this; it only has less to undo.
        """
        revision = await self._reader.revision()
        if self._received_through >= revision:
            return
        can_request_progress = await self._can_request_progress()
        silence_max = self._client.request_timeout if can_request_progress else SILENCE_SECONDS
        silent_seconds = 0.0
        while self._received_through < revision and silent_seconds < silence_max:
            if can_request_progress:
                await self._watch.request_progress()
            if await self._wait_for_advance(PROGRESS_POLL_SECONDS):
                silent_seconds = 0.0
            else:
                silent_seconds += PROGRESS_POLL_SECONDS

    async def _can_request_progress(self) -> bool:
        """Return whether the server is known to send a requested notification only after earlier events."""
        try:
            status = await self._reader.retry(self._client.status)
        except RpcRejected:  # some releases of etcd require the root role
            return False
        return orders_requested_progress(status.version)

    async def _wait_for_advance(self, seconds: float) -> bool:
        """Return whether the watch reaches a later revision within ``seconds``."""
        self._advanced = trio.Event()
        if self._error is None:
            with self._client.world.clock.timeout(seconds):
                await self._advanced.wait()
        if self._error is not None:
            raise self._error
        return self._advanced.is_set()
