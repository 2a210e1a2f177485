"""What a handler can do on behalf of its caller.

Entries are applied while a handler waits, and one of them may take a permission away. Every method of
``Caller`` that reads, proposes or sends therefore checks the caller's permissions again, in the same step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from tercet.core.machine import ApplyResult, Machine
from tercet.core.members import MemberCommand
from tercet.core.mvcc.incremental import Steps
from tercet.net.common.response_memory import Reservation, account_of
from tercet.net.replica.future import wait_applied, wait_for
from tercet.net.replica.replica import Replica
from tercet.net.server.auth.authenticator import Authenticator, Permission, as_user
from tercet.net.telemetry.request_record import RequestRecord

from ...common.call import StreamCall, UnaryCall
from ..read_scheduler import ReadScheduler


class Reply(NamedTuple):
    """A serialized response without its header."""

    revision: int | None  # for the header, which omits 0; None: there is no header
    parts: Sequence[bytes] = ()

    @classmethod
    def of(cls, result: ApplyResult) -> Reply:
        """Return the response that applying an entry has produced."""
        return cls(result.revision, result.parts or (result.body,))


class Caller(Permission):
    """The client of one unary call. All methods raise ``RpcError``."""

    __slots__ = ("_reads", "_replica", "call", "reservation")

    def __init__(
        self, call: UnaryCall, replica: Replica, authenticator: Authenticator, reads: ReadScheduler
    ) -> None:
        super().__init__(authenticator, call)
        self.call = call
        #: The memory of the response of ``read``.
        self.reservation = Reservation(account_of(call.client), 0)
        self._replica = replica
        self._reads = reads

    async def read_index(self) -> None:
        """Wait until the member has applied every entry that was committed before this call."""
        await wait_for(partial(self._replica.requests.read_index, deadline=self.call.deadline))
        self.recheck()

    async def read(self, begin: Callable[[Machine], Steps[Reply]]) -> Reply:
        """Build a response that may be large or slow, once the client has read the earlier ones.

        ``begin`` must fix the state that it reads in its first step. It is called again if a snapshot
        replaces the state machine.
        """

        def authorized(machine: Machine) -> Steps[Reply]:
            self.recheck()  # the client decides how long the read has waited
            return (yield from begin(machine))

        revision, parts = await self._reads.read(
            self.call, lambda: self._replica.machine, authorized, self.reservation
        )
        return Reply(revision, parts)

    async def propose(self, kind: int, payload: bytes) -> Reply:
        """Replicate a command that only this member authorizes. After a timeout, the outcome is unknown."""
        self.recheck()
        propose = partial(
            self._replica.requests.propose,
            kind,
            payload,
            deadline=self.call.deadline,
            client=self.call.client,
            origin=self.call,
        )
        return Reply.of(await wait_applied(propose))

    async def propose_as_user(self, kind: int, payload: bytes) -> Reply:
        """Like ``propose``, for a command that every member authorizes when it applies the entry."""
        user = await self._authenticator.authenticate(self.call)
        kind, payload = as_user(user, kind, payload)
        return await self.propose(kind, payload)

    async def propose_change(self, command: MemberCommand, payload: bytes) -> Reply:
        """Like ``propose``, for a membership change."""
        self.recheck()
        propose = partial(
            self._replica.requests.propose_change,
            command,
            payload,
            deadline=self.call.deadline,
            origin=self.call,
        )
        return Reply.of(await wait_applied(propose))


class StreamCaller(Permission):
    """The client of a call with a stream of responses. ``on_send`` gets the size of each response."""

    __slots__ = ("_on_send", "call", "sent_bytes")

    def __init__(
        self, call: StreamCall, record: RequestRecord, authenticator: Authenticator,
        on_send: Callable[[int], None],
    ) -> None:  # fmt: skip
        super().__init__(authenticator, record, is_stream=True)
        self.call = call
        #: The total size of the responses so far.
        self.sent_bytes = 0
        self._on_send = on_send

    async def send(self, message: bytes) -> None:
        """Send a serialized response, and wait while the client does not read. Raises ``RpcError``."""
        self.recheck()
        self.sent_bytes += len(message)
        self._on_send(len(message))
        await self.call.send(message)
