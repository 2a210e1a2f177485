"""The node interface that services depend on, and their response helper.

``Member`` is the part of ``net.node.node.Node`` that services use. ``ResponseWriter`` prepends response
headers and converts apply results to responses. A pending call costs one ``functools.partial``, with no
closure or task.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from tercet.core import rpc_errors
from tercet.core.machine import ApplyResult, Machine
from tercet.core.members import MemberCommand
from tercet.core.raft.types import SoftState
from tercet.core.rpc_errors import RpcError
from tercet.core.wire.response_header import HeaderPrefix

from ..call import UnaryCall

if TYPE_CHECKING:
    from tercet.net.storage.committer import Committer

__all__ = ["Member", "ProposalDone", "ReadDone", "ResponseWriter"]

ProposalDone: TypeAlias = Callable[["ApplyResult | RpcError"], None]
ReadDone: TypeAlias = Callable[["RpcError | None"], None]

_LONG_BYTES = 256 << 10  # larger responses are not copied into one buffer


class Member(Protocol):
    """The node as seen by services. See ``net.node.node.Node`` for each method's contract."""

    member_id: int
    cluster_id: int
    machine: Machine
    term: int
    leader_id: int  # 0 if unknown
    is_learner: bool
    learner_error: RpcError
    committer: Committer | None  # None if the state is in memory only
    database_size: Callable[[], tuple[int, int]]  # bytes on disk, bytes in use
    on_applied: list[Callable[[], None]]
    on_installed: list[Callable[[int], None]]
    on_soft_state: list[Callable[[SoftState], None]]
    calls: dict[str, Callable[[bytes], Awaitable[bytes]]]

    @property
    def applied_index(self) -> int: ...

    @property
    def commit_index(self) -> int: ...

    @property
    def is_leader(self) -> bool: ...

    def propose(
        self, kind: int, payload: bytes, done: ProposalDone, deadline: float | None = None
    ) -> None: ...

    def propose_change(
        self, command: MemberCommand, payload: bytes, done: ProposalDone, deadline: float | None = None
    ) -> None: ...

    def transfer_leadership(self, target: int) -> None: ...

    def match_index(self, member_id: int) -> int | None: ...

    def connected_since(self, member_id: int) -> float | None: ...

    def read_index(self, done: ReadDone, deadline: float | None = None) -> None: ...

    def subscribe(self, subscriber: Callable[[Sequence[Any], int], None]) -> Callable[[], None]: ...

    async def call_leader(self, method: str, payload: bytes) -> bytes: ...


class ResponseWriter:
    """Builds the responses of one member."""

    __slots__ = ("_bare", "_member", "_prefix")

    def __init__(self, member: Member) -> None:
        self._member = member
        self._prefix = HeaderPrefix(member.cluster_id, member.member_id)
        self._bare = HeaderPrefix(member.cluster_id, member.member_id)

    def header(self, revision: int) -> bytes:
        """Return the encoded response header. Revision 0 is omitted."""
        prefix = self._prefix if revision else self._bare
        return prefix.encode(revision, self._member.term)

    def reply(self, call: UnaryCall, revision: int, body: bytes) -> None:
        """Respond with a header followed by ``body``."""
        call.reply(self._prefix.encode(revision, self._member.term) + body)

    def reply_in_parts(self, call: UnaryCall, revision: int, parts: Sequence[bytes]) -> None:
        """Like ``reply``, for a body that may be large."""
        header = self._prefix.encode(revision, self._member.term)
        if sum(map(len, parts)) < _LONG_BYTES:
            call.reply(b"".join((header, *parts)))
        else:
            call.reply_in_parts((header, *parts))

    def finish(self, call: UnaryCall, outcome: ApplyResult | RpcError) -> None:
        """Complete a call with the result of its proposal."""
        if isinstance(outcome, ApplyResult):
            error = outcome.error
            if error is None:
                if outcome.parts:
                    self.reply_in_parts(call, outcome.revision, outcome.parts)
                    return
                call.reply(self._prefix.encode(outcome.revision, self._member.term) + outcome.body)
                return
        else:
            error = outcome
        call.fail(error.code, error.message)

    def reject_without_leader(self, call: UnaryCall) -> bool:
        """Fail a ``hasleader`` call if there is no leader, and return whether it was failed."""
        if self._member.leader_id or call.metadata.get("hasleader") != "true":
            return False
        call.fail(rpc_errors.NO_LEADER.code, rpc_errors.NO_LEADER.message)
        return True
