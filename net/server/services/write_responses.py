"""Respond to an applied write whose result is references (``core.mvcc.responses``).

Only the member whose client waits gets here. A small response is sent immediately. A large one is a job of
the ``ReadScheduler``, so it reserves its memory and waits for its client like a range. Meanwhile, a pin keeps
compaction from dropping its values.

The write has taken effect, so no error of this module is a rejection: see ``RESPONSE_DISCARDED``.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, cast

from tercet.core.machine import ApplyResult, Machine
from tercet.core.mvcc.incremental import Steps, run_first_step
from tercet.core.mvcc.responses import References
from tercet.core.rpc_errors import RESPONSE_DISCARDED, RpcError
from tercet.net.common.response_memory import SMALL_BYTES
from tercet.net.common.wakeup import Waker
from tercet.net.replica.replica import Replica
from tercet.net.world import Clock

from ...common.call import UnaryCall
from ..read_scheduler import ReadScheduler
from .base import ResponseWriter

#: Limit on one response. A deletion can cover the whole store, and a transaction can repeat a range.
RESPONSE_BYTES_MAX: Final = 64 << 20
#: A response that delays a compaction for this long is discarded.
#: Fixed: a slow reader must not delay a compaction. The retention decides how long it may take.
PIN_SECONDS: Final = 10.0
_POLL_SECONDS: Final = 0.5


class WriteResponses:
    """The responses of one member's writes. ``run`` must be running while writes are served."""

    PENDING_WORK = ("_pinned",)

    def __init__(
        self, clock: Clock, replica: Replica, responses: ResponseWriter, reads: ReadScheduler
    ) -> None:
        self._clock = clock
        self._replica = replica
        self._responses = responses
        self._reads = reads
        # The jobs that hold a pin.
        self._pinned: dict[_Job, None] = {}
        # Wakes ``run`` when there is one.
        self._waker = Waker()

    def finish(self, call: UnaryCall, outcome: ApplyResult | RpcError) -> None:
        """Complete a call with the result of its proposal, now or later.

        Call this before the next entry is applied, because that may be a compaction.
        """
        if not isinstance(outcome, ApplyResult):
            self._responses.fail(call, outcome)
        elif outcome.error is not None:
            self._responses.fail(call, outcome.error)
        elif outcome.references is None:
            self._responses.reply(call, outcome.revision, outcome.body)
        elif not call.responded:
            try:
                self._respond(call, outcome.revision, outcome.references)
            except Exception as error:
                self._responses.fail(call, error)

    def _respond(self, call: UnaryCall, revision: int, references: References) -> None:
        """Send the response now if it is small and takes one step. Otherwise start a job for it."""
        machine = self._replica.machine
        result = run_first_step(machine.encode_response(references))
        if not isinstance(result, list):  # more steps remain; the job starts again, with a reservation
            result.close()
        elif sum(map(len, result)) <= SMALL_BYTES:
            self._responses.reply(call, revision, b"".join(result))
            return
        self._start_job(call, machine, revision, references)

    def _start_job(self, call: UnaryCall, machine: Machine, revision: int, references: References) -> None:
        """Let the read scheduler build and send a large response. Its values stay pinned until then."""
        job = _Job(call, machine, revision, references, self._pinned)
        self._waker.wake()  # ``run`` limits how long the pin lasts

        def reply(_: UnaryCall, revision: int | None, parts: Sequence[bytes]) -> None:
            job.unpin()
            self._responses.reply_in_parts(call, revision, parts)

        self._reads.start_read(
            cast(UnaryCall, job), lambda: self._replica.machine, job.encode, reply, RESPONSE_BYTES_MAX
        )

    async def run(self) -> None:
        """End the jobs that are abandoned or that delay a compaction for too long, until cancelled."""
        while True:
            if not self._pinned:
                await self._waker.sleep()
            await self._clock.sleep(_POLL_SECONDS)
            for job in list(self._pinned):
                job.check()
            self._reads.flush()


class _Job:
    """One large response, and the part of its call that the scheduler uses."""

    #: The scheduler must not reject the job for the size of its request.
    message: Final = b""

    def __init__(
        self, call: UnaryCall, machine: Machine, revision: int, references: References,
        pinned: dict[_Job, None],
    ) -> None:  # fmt: skip
        """Pin the revisions to which ``references`` point, and add the job to ``pinned``."""
        self.client = call.client
        self._call = call
        # The store to which the references point. A snapshot may replace it.
        self._store = machine.store
        # For the header of the response.
        self._revision = revision
        self._references = references
        self._pinned = pinned
        # For how long the pin has delayed a compaction.
        self._blocked_seconds = 0.0
        self._store.pin(references.oldest_revision)
        pinned[self] = None

    @property
    def responded(self) -> bool:
        """Whether the call has completed or the client has abandoned it."""
        return self._call.responded

    def encode(self, machine: Machine) -> Steps[tuple[int, list[bytes]]]:
        """Return the revision and the body. Raises ``RpcError`` if a snapshot has replaced the store."""
        if machine.store is not self._store:
            raise RESPONSE_DISCARDED.fresh()
        parts = yield from machine.encode_response(self._references)
        return self._revision, parts

    def fail(self, code: int, message: str) -> None:
        """Discard the response. The given status is ignored, because it may mean that nothing has changed."""
        self._discard()

    def check(self) -> None:
        """End the job if its client has given up, or if it has delayed a compaction for ``PIN_SECONDS``.

        Call this every ``_POLL_SECONDS``.
        """
        if self._store.compacted > self._references.oldest_revision:
            self._blocked_seconds += _POLL_SECONDS
        if self.responded:
            self.unpin()
        elif self._blocked_seconds >= PIN_SECONDS:
            self._discard()

    def unpin(self) -> None:
        """Let compaction drop the values. Idempotent."""
        if self in self._pinned:
            del self._pinned[self]
            self._store.unpin(self._references.oldest_revision)

    def _discard(self) -> None:
        self.unpin()
        self._call.fail(RESPONSE_DISCARDED.code, RESPONSE_DISCARDED.message)
