"""Mutual exclusion for automatic defragmentations: one member at a time, and the leader last.

A copy competes with the WAL for the disk, so members that copy together slow down every write.

A member that is due requests a *survey* from the leader, which queries the state of all members. If none is
busy and this member is the first of those that wait, it becomes busy and requests a second survey. It starts
if it is still the only busy member. Of two members that both become busy, at least one sees the other.

Only the member itself records that it is busy. A new leader therefore has nothing to recover, and a crash
leaves nothing to release. The surveys go through the leader because it reaches every member that replicates.
A member that it cannot reach is ignored: that member is no part of the quorum, and may never return.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec
import trio

from tercet.core import rpc_errors
from tercet.core.rpc_errors import RpcError

from ..replica.future import wait_for
from ..replica.peer_calls import PeerCalls
from ..replica.replica import Replica
from ..world import Clock
from .defrag_schedule import DefragSchedule

_SURVEY_METHOD: Final = "defragment/survey"
#: The request is the leader's commit index in 8 bytes, and the response is one of the states below.
_STATE_METHOD: Final = "defragment/state"
_IDLE: Final = b"idle"
_WAITING: Final = b"waiting"
_BUSY: Final = b"busy"
#: The share of the request timeout for which the leader tries to reach a member.
_QUERY_SHARE: Final = 0.5
#: The share of the request timeout for which a member may try to catch up before it responds.
_CATCH_UP_SHARE: Final = 0.25
_POLL_SECONDS: Final = 0.05


class _Survey(msgspec.Struct, frozen=True):
    """The IDs of the members that the leader has reached, by state."""

    busy: list[int]  # they defragment, are about to, or have yet to catch up afterward
    waiting: list[int]  # in the order of their turns


class DefragTurns:
    """One member's part in the mutual exclusion. It responds to peers even if its schedule is disabled."""

    PENDING_WORK = ("_is_busy",)

    def __init__(
        self, clock: Clock, replica: Replica, peer_calls: PeerCalls, schedule: DefragSchedule
    ) -> None:
        self._clock = clock
        self._replica = replica
        self._peer_calls = peer_calls
        self._schedule = schedule
        self._is_busy = False
        self._has_failed_survey = False  # the last survey failed, and no other has begun
        peer_calls.register(_SURVEY_METHOD, self._serve_survey)
        peer_calls.register(_STATE_METHOD, self._serve_state)

    async def is_next(self) -> bool:
        """Return whether it is this member's turn. If so, enter ``busy`` before the next checkpoint.

        The result is False without a leader that has a quorum. This takes at most two request timeouts.
        """
        only_this_member = [self._replica.member_id]
        survey = await self._request_survey()
        if survey is None or survey.busy:
            return False
        is_first_waiting = survey.waiting[:1] == only_this_member
        if not is_first_waiting:
            return False
        # Another member may have received the same result, for example from the previous leader.
        with self.busy():
            survey = await self._request_survey()
        return survey is not None and survey.busy == only_this_member

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Keep the other members from starting an automatic defragmentation."""
        self._is_busy = True
        try:
            yield
        finally:
            self._is_busy = False

    async def _request_survey(self) -> _Survey | None:
        """Return a survey that began after this call, or None if that failed."""
        self._has_failed_survey = False
        try:
            response = await self._peer_calls.call_leader(_SURVEY_METHOD, b"")
            return msgspec.msgpack.decode(response, type=_Survey)
        except (RpcError, msgspec.DecodeError):
            self._has_failed_survey = True
            return None

    async def _serve_survey(self, payload: bytes) -> bytes:
        """Query all members, and return an encoded ``_Survey``. Raises ``RpcError`` unless this one leads."""
        replica = self._replica
        request = replica.commit_index.to_bytes(8, "big")
        states: dict[int, bytes] = {}

        async def query(member_id: int) -> None:
            states[member_id] = await self._query_state(member_id, request)

        async with trio.open_nursery() as nursery:
            for member in replica.machine.members.all():
                nursery.start_soon(query, member.id)
        # A leader that has lost its quorum would ignore the very members that now form one.
        await wait_for(replica.requests.confirm_leadership)
        if not replica.is_leader:
            raise rpc_errors.NOT_LEADER.fresh()
        # By ID, with the leader last.
        order = sorted(states, key=lambda member_id: (member_id == replica.member_id, member_id))
        survey = _Survey(
            busy=[member_id for member_id in order if states[member_id] == _BUSY],
            waiting=[member_id for member_id in order if states[member_id] == _WAITING],
        )
        return msgspec.msgpack.encode(survey)

    async def _query_state(self, member_id: int, request: bytes) -> bytes:
        """Return a member's state, or ``_IDLE`` if it is unreachable."""
        if member_id == self._replica.member_id:
            return await self._serve_state(request)
        timeout = self._replica.limits.request_timeout * _QUERY_SHARE
        state = None
        with self._clock.timeout(timeout):
            while state is None:
                try:
                    state = await self._peer_calls.call_member(member_id, _STATE_METHOD, request, timeout)
                except RpcError:  # a busy member must not lose its turn because one connection was reset
                    await self._clock.sleep(_POLL_SECONDS)
        return _IDLE if state is None else state

    async def _serve_state(self, payload: bytes) -> bytes:
        """Return this member's state. ``payload`` is the leader's commit index."""
        # After its defragmentation, a member counts as busy until it has caught up, but only during its
        # pause. If it still lags then, it does so for another reason, which may last forever.
        is_recovering = self._schedule.is_paused() and not self._is_busy
        commit_index = int.from_bytes(payload, "big")
        if is_recovering and not await self._catches_up(commit_index):
            return _BUSY
        if self._is_busy:
            return _BUSY
        # A member whose own calls fail cannot take its turn, so the others must not wait for it.
        if self._schedule.is_ready() and not self._has_failed_survey:
            return _WAITING
        return _IDLE

    async def _catches_up(self, index: int) -> bool:
        """Return whether this member soon has applied the entry at ``index`` and is fit."""
        replica = self._replica
        with self._clock.timeout(replica.limits.request_timeout * _CATCH_UP_SHARE) as scope:
            while replica.applied_index < index or replica.fitness.verdict.problem:
                await self._clock.sleep(_POLL_SECONDS)
        return not scope.cancelled_caught
